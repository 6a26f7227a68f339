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

// MayHaveNewIncarnation reports whether a participant may have other data than it registered with. For one without a
// database, nothing else can need an acceptance, so it does not rely on the leader's probes, which may be seconds old.
func MayHaveNewIncarnation(p *pb.ParticipantInfo) bool {
	// An agent that does not register itself leaves no pending incarnation. Only the probes have seen its data.
	hasOtherData := func(e *pb.EndpointState) bool { return strings.Contains(e.GetProblem(), "has other data") }
	return p.GetDatabase() == nil || p.GetPendingIncarnation() != "" || slices.ContainsFunc(p.GetEndpointStates(), hasOtherData)
}

// HasHealthyEndpoint reports whether the leader's last probes have found the registered data at some endpoint.
func HasHealthyEndpoint(p *pb.ParticipantInfo) bool {
	return slices.ContainsFunc(p.GetEndpointStates(), func(e *pb.EndpointState) bool { return e.GetProblem() == "" })
}

// ChooseInstance makes an instance the primary, which is admitted only if it has lost nothing. instance may be empty if
// the agents reach only one.
func ChooseInstance(ctx context.Context, c *client.Client, name, instance string) (*pb.ParticipantInfo, error) {
	return acceptInstance(ctx, c, &pb.AcceptInstanceRequest{Name: name, Instance: instance})
}

// AcceptLoss admits the current instance despite the losses that the cluster has already reported. It never chooses
// another instance, because a second call would then accept losses that the operator has not reviewed. instance may be empty.
func AcceptLoss(ctx context.Context, c *client.Client, name, instance string) (*pb.ParticipantInfo, error) {
	known, err := c.ClusterClient.ListLostCommits(ctx, &pb.ListLostCommitsRequest{Participant: name})
	if err != nil {
		return nil, err
	}

	d := known.GetDatabase()
	checked := d.GetAdmitted() || d.GetLostCommits() > 0 || d.GetCannotTell()
	if !checked || instance != "" && instance != d.GetInstance() {
		return nil, rpc.Errorf(rpc.ReasonConflictingState,
			"the cluster has not checked that server of %s yet; run the command without --accept-loss to see what it lacks", name)
	}
	return acceptInstance(ctx, c, &pb.AcceptInstanceRequest{Name: name, Instance: d.GetInstance(), Epoch: d.GetEpoch()})
}

// acceptInstance retries the request, because the first calls to a new server may fail.
func acceptInstance(ctx context.Context, c *client.Client, req *pb.AcceptInstanceRequest) (p *pb.ParticipantInfo, err error) {
	const maxTries = 5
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
