package registry

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/node/internal/coordinator/dbwatch"
	"github.com/concordat-tx/concordat/node/internal/coordinator/history"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/node/internal/coordinator/transactions"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Registry changes the list of participants. It is safe for concurrent use.
type Registry struct {
	State        *replicated.State
	Clients      *participants.Clients
	History      *history.Checker     // compares the fence of a new endpoint with the log
	Databases    *dbwatch.Watchers    // admits the database of a new agent
	Transactions *transactions.Runner // gives up the branches of a removed participant
	Log          hclog.Logger
}

// List returns the registry with each participant's health. It waits up to a second for first probes.
func (reg *Registry) List(ctx context.Context) (out []*pb.ParticipantInfo) {
	reg.Clients.AwaitProbes(ctx, participants.FirstProbeWait, reg.State.Registered())
	for _, p := range replicated.Read(reg.State, (*fsm.Machine).Participants) {
		out = append(out, reg.Clients.Info(p))
	}
	return out
}

// Add checks that all endpoints serve the same participant and data, then logs the registration.
func (reg *Registry) Add(ctx context.Context, req *pb.AddParticipantRequest) (*pb.ParticipantInfo, error) {
	name := req.GetName()
	c := &fsmpb.RegisterParticipant{
		Name: name, Endpoints: req.GetEndpoints(), Accept: req.GetAcceptIncarnation(), Join: req.GetJoin(),
		ByParticipant: access.CallerOf(ctx).Role == auth.Participant,
	}
	if err := cmp.Or(reg.Clients.Pace(ctx), reg.mayRegister(c)); err != nil {
		return nil, err
	}
	for i, endpoint := range req.GetEndpoints() {
		field := fmt.Sprintf("endpoints[%d]", i)
		d, err := reg.Clients.DescribeNew(ctx, name, endpoint)
		switch {
		case participants.IsWrongEndpoint(err):
			return nil, rpc.FieldErrorf(field, "an endpoint of participant "+name, "%s, which %s", endpoint, rpc.FromError(err).Message)
		case err != nil:
			return nil, rpc.ParticipantErrorf(name, rpc.ReasonParticipantUnavailable,
				"%s: no process answers at %s: %s; start the participant first", field, endpoint, rpc.FromError(err).Message)
		case d.GetName() != name:
			return nil, rpc.FieldErrorf(field, "an endpoint of participant "+name, "%s, which is participant %q", endpoint, d.GetName())
		case d.GetClusterId() != "" && d.GetClusterId() != reg.State.ClusterID:
			return nil, rpc.Errorf(rpc.ReasonWrongCluster, "%s: the data at %s belong to cluster %s, this is %s", field, endpoint, d.GetClusterId(), reg.State.ClusterID)
		case i > 0 && d.GetIncarnation() != c.GetIncarnation():
			return nil, rpc.FieldErrorf(field, "endpoints that share one set of data", "%s with data %s, endpoints[0] has %s", endpoint, d.GetIncarnation(), c.GetIncarnation())
		}
		if err := reg.mayRegister(c); err != nil { // the participant can delay its answer until it is removed
			return nil, err
		}
		if err := reg.checkAttach(ctx, req, endpoint, d); err != nil {
			return nil, err
		}
		if err := reg.History.Compare(name, d); err != nil {
			if e, ok := errors.AsType[participants.SupersededError](err); ok { // it is not registered, so no alert gives the advice
				err = rpc.ParticipantErrorf(name, rpc.ReasonWrongGeneration, "participant %s %w: %s", name, e, e.Advice())
			}
			return nil, err
		}
		c.Kind = d.GetKind()
		c.Incarnation = d.GetIncarnation()
		c.Database = d.GetDatabase()
	}
	if old := reg.State.Participant(name); old != nil && old.State != fsm.ParticipantRemoved && c.GetJoin() {
		if err := reg.pruneEndpoints(ctx, old, req.GetEndpoints()); err != nil {
			return nil, err
		}
	}
	r, err := reg.State.Propose(ctx, "", &fsmpb.Command{Kind: &fsmpb.Command_RegisterParticipant{RegisterParticipant: c}})
	if err != nil {
		e := rpc.FromError(err)
		if e.Reason == rpc.ReasonWrongIncarnation {
			e.Message += "; check that its data is complete, then run '" + shell.Command("concordat participants accept", name, "--accept-loss") + "'"
		}
		e.Participant = name
		return nil, e
	}
	reg.Clients.Get(name).ProbeAll(ctx, true)
	reg.Databases.AgentJoined(ctx, name)
	if slices.ContainsFunc(reg.Clients.Get(name).Endpoints(), participants.Endpoint.InNode) {
		reg.Clients.Get(name).RequestProbe() // ends the long wait between the probes of a participant without a database
	}
	reg.Clients.LogAbout(name, hclog.Info, "participant registered", "endpoints", r.Participant.Endpoints, "kind", r.Participant.Kind)
	return reg.Clients.Info(r.Participant), nil
}

// mayRegister returns an error if the participant is quarantined, or was removed and registers itself.
func (reg *Registry) mayRegister(c *fsmpb.RegisterParticipant) error {
	switch old := reg.State.Participant(c.GetName()); {
	case old == nil:
	case old.Quarantine != nil:
		return rpc.QuarantinedError(old.Name)
	case old.State == fsm.ParticipantRemoved && c.GetByParticipant():
		return rpc.ParticipantErrorf(old.Name, rpc.ReasonParticipantDraining,
			"participant %s was removed; only an operator can add it again, with '%s' "+
				"(for the agent inside a node, NODE@HOST:PORT)", old.Name, shell.Command("concordat participants add", old.Name, "--endpoint HOST:PORT"))
	}
	return nil
}

// pruneEndpoints removes endpoints that now serve another participant or cluster. If the joining endpoints would
// exceed fsm.MaxEndpoints, it removes all unhealthy ones.
func (reg *Registry) pruneEndpoints(ctx context.Context, r *fsm.Participant, joining []string) error {
	reg.Clients.AwaitProbes(ctx, participants.FirstProbeWait, []*fsm.Participant{r})
	list := slices.DeleteFunc(reg.Clients.Get(r.Name).Endpoints(), func(e participants.Endpoint) bool { return slices.Contains(joining, e.Address) })
	full := len(list)+len(joining) > fsm.MaxEndpoints
	var stale []string
	for _, e := range list {
		// A wrong incarnation is kept, because an operator may still accept it.
		reason := rpc.ReasonOf(e.Problem)
		if full && e.Problem != nil || reason == rpc.ReasonWrongParticipant || reason == rpc.ReasonWrongCluster {
			stale = append(stale, e.Address)
		}
	}
	if len(stale) == 0 {
		return nil
	}
	_, err := reg.Remove(ctx, &pb.RemoveParticipantRequest{Name: r.Name, Endpoints: stale})
	return err
}

// Remove closes a participant to new transactions. It is removed once its last branch is settled or
// given up. If the request lists endpoints, only those are removed.
func (reg *Registry) Remove(ctx context.Context, req *pb.RemoveParticipantRequest) (*pb.ParticipantInfo, error) {
	if err := reg.Clients.Pace(ctx); err != nil {
		return nil, err
	}
	if err := reg.State.Verify(ctx); err != nil {
		return nil, err
	}
	name := req.GetName()
	only := req.GetEndpoints()
	if p := reg.State.Participant(name); p == nil || len(only) > 0 && p.State == fsm.ParticipantRemoved {
		return nil, replicated.RejectionError(&fsm.Rejection{Kind: fsm.KindParticipantUnknown, Detail: name}, "")
	}
	r, err := reg.State.Propose(ctx, "", &fsmpb.Command{Kind: &fsmpb.Command_RemoveParticipant{
		RemoveParticipant: &fsmpb.RemoveParticipant{Name: name, Endpoints: only},
	}})
	if err != nil {
		return nil, err
	}
	if len(only) > 0 {
		reg.Clients.Get(name).Refresh()
		reg.Clients.LogAbout(name, hclog.Info, "endpoints removed", "removed", only, "left", r.Participant.Endpoints)
		return reg.Clients.Info(r.Participant), nil
	}
	reg.Log.Warn("participant closed to new transactions", "participant", name, "state", r.Participant.State.String())
	if req.GetGiveUp() {
		if err := reg.Transactions.GiveUp(ctx, name); err != nil {
			return nil, err
		}
	}
	return reg.Clients.Info(reg.State.Participant(name)), nil
}
