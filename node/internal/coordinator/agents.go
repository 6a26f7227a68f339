package coordinator

import (
	"context"
	"slices"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// This file has the rules for endpoints inside nodes (ADR 0068). In all else they are ordinary endpoints.

func (e endpoint) inNode() bool {
	node, _ := rpc.SplitEndpoint(e.address)
	return node != ""
}

// movedTo reports whether the endpoint's node has announced another address. The agents of a new node can register
// before it has announced any; announced is then empty.
func (e endpoint) movedTo(announced string) bool {
	_, address := rpc.SplitEndpoint(e.address)
	return announced != "" && announced != address
}

// checkAttach keeps the agent inside a node from attaching its database to a restored cluster.
//
// An operator who rehearses a restore starts the copy with the configuration of a real node, which lists the real
// databases. If they registered, the copy's higher generation would fence off the original cluster (ADR 0040). A
// separate agent needs no such check: it reaches the copy only if an operator changes its --nodes.
func (l *Leadership) checkAttach(ctx context.Context, req *pb.AddParticipantRequest, address string, d *pb.DescribeResponse) error {
	byAgent := req.GetJoin() && access.CallerOf(ctx).Role != auth.Operator
	if node, _ := rpc.SplitEndpoint(address); node == "" || !byAgent {
		return nil
	}

	registered := l.participant(req.GetName())
	if registered != nil && registered.Returned && registered.Incarnation == d.GetIncarnation() {
		return nil // these data have returned to a restore point for this cluster alone
	}

	detached := registered != nil && registered.Detached()
	addedAfterBackup := registered == nil && l.generation > 1 && d.GetClusterId() != ""
	if !detached && !addedAfterBackup {
		return nil
	}
	return participantErrorf(req.GetName(), rpc.ReasonConflictingState,
		"this cluster was restored, and using the database would lock the original cluster out of it; "+
			"if the original is stopped for good, run 'concordat participants add %s --endpoint %s'", req.GetName(), address)
}

// dropFormerAgents removes the endpoints of nodes that have left the cluster, have moved, or no longer list the
// database. A mistake does no harm, because an agent that runs registers again.
func (p *participantClient) dropFormerAgents(ctx context.Context) {
	endpoints := p.snapshot()
	var former []string
	for _, e := range endpoints {
		if !e.inNode() || e.problem == nil {
			continue
		}
		node, _ := rpc.SplitEndpoint(e.address)
		left := !slices.Contains(p.l.Replica.MemberNodes(), node)
		if left || e.movedTo(AddressOf(p.l.Replica, node)) || rpc.ReasonOf(e.problem) == rpc.ReasonWrongParticipant {
			former = append(former, e.address)
		}
	}

	// The last endpoints stay, so that the participant shows as unreachable until an operator removes it.
	if len(former) > 0 && len(former) < len(endpoints) {
		_, _ = p.l.RemoveParticipant(ctx, &pb.RemoveParticipantRequest{Name: p.name, Endpoints: former}) // the next probe repeats it
	}
}
