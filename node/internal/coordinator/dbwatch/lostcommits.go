package dbwatch

import (
	"cmp"
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// This file implements the operator's requests for a database that has lost commits, or has two primaries (F3, F6).

// lossPage is the number of commits in one response of ListLostCommits.
const lossPage = 1000

// checkHasDatabase verifies the leadership, and returns an error unless the participant has a database.
func (ws *Watchers) checkHasDatabase(ctx context.Context, participant string) error {
	if err := ws.State.Verify(ctx); err != nil {
		return err
	}
	switch r := ws.State.Participant(participant); {
	case r == nil:
		return rpc.ParticipantErrorf(participant, rpc.ReasonParticipantUnknown, "the registry has no participant %q", participant)
	case r.Database == nil:
		return rpc.ParticipantErrorf(participant, rpc.ReasonConflictingState, "participant %s (%s) does not use a database", participant, r.Kind)
	}
	return nil
}

// ListLostCommits returns one page of a database's lost commits, starting after the given position.
func (ws *Watchers) ListLostCommits(ctx context.Context, participant string, after fsm.Position) (*pb.ListLostCommitsResponse, error) {
	if err := ws.checkHasDatabase(ctx, participant); err != nil {
		return nil, err
	}

	out := &pb.ListLostCommitsResponse{}
	var commits []*fsm.Txn
	var next fsm.Position
	ws.State.Replica.View(func(m *fsm.Machine) {
		out.Database = replicated.DatabaseInfo(m, participant)
		commits, next = m.Losses(participant, after, lossPage)
	})
	if next != (fsm.Position{}) {
		out.Next = next.String()
	}

	for _, t := range commits {
		c := &pb.LostCommit{Id: t.ID, Name: t.Name, Caller: t.Submitter}
		if t.BegunMS != 0 {
			c.DecidedAt = timestamppb.New(time.UnixMilli(t.BegunMS + int64(t.DecidedAfterMS)))
		}
		for i, b := range t.Branches {
			if t.Checked(i) && !slices.Contains(c.CommittedIn, b.Participant) {
				c.CommittedIn = append(c.CommittedIn, b.Participant)
			}
		}
		out.Commits = append(out.Commits, c)
	}
	return out, nil
}

// AcceptInstance admits the current instance of a database despite its losses, or chooses another one.
func (ws *Watchers) AcceptInstance(ctx context.Context, req *pb.AcceptInstanceRequest) (*pb.ParticipantInfo, error) {
	name := req.GetName()
	if err := ws.checkHasDatabase(ctx, name); err != nil {
		return nil, err
	}

	w := ws.watcherOf(name)
	if err := w.turn.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer w.turn.Release(1)

	d := cmp.Or(ws.State.Database(name), &fsm.Database{})
	s := w.survey(ctx, "")
	found, err := s.named(name, req.GetInstance(), d)
	if err != nil {
		return nil, err
	}

	// If the first try of this request chose an instance, a retry must not accept the losses that were then found there.
	hasSeenLosses := req.GetEpoch() == d.Epoch && replicated.Read(ws.State, func(m *fsm.Machine) bool { return m.AwaitsAcceptance(name) })
	w.avoidOtherAgents(found, s)

	// The delays between checks protect against a faulty agent, so skip them for an operator.
	w.nextSurvey = 0
	w.nextCheck = 0
	if found.GetName() == d.Instance { // the operator's choice ends the disagreement, unless an agent still disagrees
		if err := w.recordDisagreement(ctx, ws.State.Database(name), found.disagreement); err != nil {
			return nil, err
		}
	}
	if err := w.use(ctx, found, hasSeenLosses); err != nil {
		return nil, rpc.ParticipantErrorf(name, rpc.ReasonParticipantUnavailable, "the database of %s cannot be checked or admitted now; repeat the request: %v", name, err)
	}
	if hasSeenLosses || found.GetName() != d.Instance {
		ws.Log.Warn("an operator accepted an instance", "participant", name, "instance", found.GetName(), "operator", access.CallerOf(ctx))
	}
	return ws.Clients.Info(ws.State.Participant(name)), nil
}

// named returns the instance that an operator has named, or the only possible one if instance is empty.
func (s survey) named(participant, instance string, d *fsm.Database) (*sighting, error) {
	all := s.except("")
	switch {
	case len(all) == 0:
		return nil, rpc.ParticipantErrorf(participant, rpc.ReasonParticipantUnavailable,
			"no agent of %s reaches a writable server; 'concordat doctor' says why", participant)
	case s.sightings[instance] != nil:
		return s.sightings[instance], nil
	case instance != "":
		return nil, rpc.FieldErrorf("instance", "a server that an agent can reach ("+s.String()+")", "%q", instance)
	case len(all) == 1:
		return all[0], nil
	case !d.Admitted() && s.sightings[d.Instance] != nil:
		return s.sightings[d.Instance], nil
	}
	return nil, rpc.FieldErrorf("instance", "an explicit choice, because several servers are writable ("+s.String()+")", "none")
}

// AcknowledgeLostCommits empties the list of a database's losses, up to an epoch.
func (ws *Watchers) AcknowledgeLostCommits(ctx context.Context, req *pb.AcknowledgeLostCommitsRequest) (*pb.ParticipantInfo, error) {
	if err := ws.checkHasDatabase(ctx, req.GetName()); err != nil {
		return nil, err
	}
	if err := ws.acknowledgeLosses(ctx, &fsmpb.AcknowledgeLosses{Participant: req.GetName(), Epoch: req.GetEpoch()}); err != nil {
		return nil, err
	}
	return ws.Clients.Info(ws.State.Participant(req.GetName())), nil
}

// AcknowledgeLostBranches takes one transaction off the lists of all databases. It returns its record, or nil if it was
// on none.
func (ws *Watchers) AcknowledgeLostBranches(ctx context.Context, id string) (acknowledged *fsm.Txn, _ error) {
	rec := ws.State.Record(id)
	if rec == nil {
		return nil, nil
	}

	for _, b := range replicated.Read(ws.State, func(m *fsm.Machine) *fsm.Txn { return m.WithLosses(rec) }).Branches {
		if b.Settled == fsm.Lost {
			if err := ws.acknowledgeLosses(ctx, &fsmpb.AcknowledgeLosses{Participant: b.Participant, Epoch: fsm.MaxEpoch, Id: id}); err != nil {
				return nil, err
			}
			acknowledged = rec
		}
	}
	return acknowledged, nil
}

func (ws *Watchers) acknowledgeLosses(ctx context.Context, c *fsmpb.AcknowledgeLosses) error {
	_, err := ws.State.Propose(ctx, c.GetId(), &fsmpb.Command{Kind: &fsmpb.Command_AcknowledgeLosses{AcknowledgeLosses: c}})
	if err == nil {
		ws.Log.Warn("an operator acknowledged lost commits", "participant", c.GetParticipant(), "txn", c.GetId(), "operator", access.CallerOf(ctx))
	}
	return err
}
