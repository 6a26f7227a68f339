package registry

import (
	"context"
	"slices"

	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// This file has the rules for endpoints inside nodes (ADR 0068). In all other respects, they are ordinary endpoints.

// movedTo reports whether the endpoint's node has announced another address. The agents of a new node can register
// before it has announced any; announced is then empty.
func movedTo(e participants.Endpoint, announced string) bool {
	_, address := rpc.SplitEndpoint(e.Address)
	return announced != "" && announced != address
}

// checkAttach keeps the agent inside a node from attaching its database to a restored cluster.
//
// An operator who rehearses a restore starts the copy with the configuration of a real node, which lists the real
// databases. If they registered, the copy's higher generation would fence off the original cluster (P14). A
// separate agent needs no such check: it reaches the copy only if an operator changes its --nodes.
func (reg *Registry) checkAttach(ctx context.Context, req *pb.AddParticipantRequest, address string, d *pb.DescribeResponse) error {
	byAgent := req.GetJoin() && access.CallerOf(ctx).Role != auth.Operator
	if node, _ := rpc.SplitEndpoint(address); node == "" || !byAgent {
		return nil
	}

	registered := reg.State.Participant(req.GetName())
	if registered != nil && registered.Returned && registered.Incarnation == d.GetIncarnation() {
		return nil // the database was recovered to a restore point, and only this cluster knows it
	}

	detached := registered != nil && registered.Detached()
	addedAfterBackup := registered == nil && reg.State.Generation > 1 && d.GetClusterId() != ""
	if !detached && !addedAfterBackup {
		return nil
	}
	return rpc.ParticipantErrorf(req.GetName(), rpc.ReasonConflictingState,
		"this cluster was restored, and using the database would lock the original cluster out of it; "+
			"if the original is stopped for good, run '%s'", shell.Command("concordat participants add", req.GetName(), "--endpoint", shell.Quote(address)))
}

// DropFormerAgents removes the endpoints of nodes that have left the cluster, have moved, or no longer list the
// database. A mistake does no harm, because a running agent registers again.
func (reg *Registry) DropFormerAgents(ctx context.Context, p *participants.Client) {
	endpoints := p.Endpoints()
	var former []string
	for _, e := range endpoints {
		if !e.InNode() || e.Problem == nil {
			continue
		}
		node, _ := rpc.SplitEndpoint(e.Address)
		left := !slices.Contains(reg.State.Replica.MemberNodes(), node)
		if left || movedTo(e, replicated.AddressOf(reg.State.Replica, node)) || rpc.ReasonOf(e.Problem) == rpc.ReasonWrongParticipant {
			former = append(former, e.Address)
		}
	}

	// The last endpoints stay, so that the participant shows as unreachable until an operator removes it.
	if len(former) > 0 && len(former) < len(endpoints) {
		_, _ = reg.Remove(ctx, &pb.RemoveParticipantRequest{Name: p.Name, Endpoints: former}) // the next probe repeats it
	}
}
