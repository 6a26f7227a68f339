// Package registry reads, describes and updates the cluster's entries for participants, on behalf of an operator.
package registry

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Participant states in the registry.
const (
	StateQuarantined = "quarantined"
	StateDraining    = "draining"
	StateRemoved     = "removed"
)

// Find returns the registry entry with the given name.
func Find(ctx context.Context, c *client.Client, name string) (*pb.ParticipantInfo, error) {
	all, err := c.ListParticipants(ctx)
	if err != nil {
		return nil, err
	}
	for _, p := range all {
		if p.GetName() == name {
			return p, nil
		}
	}
	return nil, rpc.Errorf(rpc.ReasonParticipantUnknown, "participant %q is not registered; add it with --endpoint host:port", name)
}

// AcceptInstance accepts the losses that the cluster knows now, and none that it finds on another instance meanwhile.
func AcceptInstance(ctx context.Context, c *client.Client, name, instance string) (*pb.ParticipantInfo, error) {
	known, err := c.ClusterClient.ListLostCommits(ctx, &pb.ListLostCommitsRequest{Participant: name})
	if err != nil {
		return nil, err
	}
	req := &pb.AcceptInstanceRequest{Name: name, Instance: instance, Epoch: known.GetDatabase().GetEpoch()}

	// The first calls to a new server may fail. The same request is safe to retry, because it names the epoch. A repeated
	// command is not: it would accept the losses that the cluster has found meanwhile.
	const maxTries = 5
	var p *pb.ParticipantInfo
	for try := range retry.Tries(ctx, 100*time.Millisecond, time.Second) {
		if p, err = c.AcceptInstance(ctx, req); try == maxTries || rpc.ReasonOf(err) != rpc.ReasonParticipantUnavailable {
			break
		}
	}
	return p, err
}

// NotAdmitted reports whether a participant has a database, and no server of it takes part in transactions.
func NotAdmitted(p *pb.ParticipantInfo) bool {
	return p.GetDatabase() != nil && !p.GetDatabase().GetAdmitted()
}

// CannotTellText describes a database that may have lost commits which the cluster cannot list.
func CannotTellText(d *pb.DatabaseInfo) string {
	if d.GetCannotTellSince() == nil {
		return "the cluster cannot tell whether the database has lost commits"
	}
	return "the cluster cannot tell whether the database has lost commits after " + d.GetCannotTellSince().AsTime().Format(time.RFC3339)
}

// EndpointsText lists the endpoints, each with the problem that the leader found there.
func EndpointsText(p *pb.ParticipantInfo) string {
	list := slices.Clone(p.GetEndpoints())
	for _, e := range p.GetEndpointStates() {
		if i := slices.Index(list, e.GetAddress()); i >= 0 && e.GetProblem() != "" {
			list[i] += " (" + ProblemText(e) + ")"
		}
	}
	return cmp.Or(strings.Join(list, ", "), "(none since the restore)")
}

// ProblemText says why an endpoint is failing, and for how long.
func ProblemText(e *pb.EndpointState) string {
	return e.GetProblem() + ", for " + explain.SecondsText(e.GetProblemSeconds())
}
