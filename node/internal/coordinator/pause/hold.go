package pause

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/node/internal/coordinator/metrics"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc"
)

// Transaction is what a pause needs to know about a running transaction. Its type must be a pointer.
type Transaction interface {
	ID() string
	// Participants returns the participant of each branch.
	Participants() []*participants.Client
}

// Transactions is what a pause needs from the part that runs them.
type Transactions interface {
	// Acknowledged returns the record of a running transaction with the acknowledgements received so far, or nil.
	Acknowledged(id string) *fsm.Txn
	// UnlessClosed calls f, unless the leadership has ended. The leadership does not end before f has returned.
	UnlessClosed(f func())
}

// ProposeCommit proposes a command that decides COMMIT for t, as Replica.ProposeThen does. If a pause covers t, that
// happens only at the end of the pause (S2). It does not block.
func (s *Pauses) ProposeCommit(t Transaction, c *fsmpb.Command, delay time.Duration, done func(fsm.Result, error)) {
	s.mu.Lock()
	if p := s.current; p.covers(t) && p.since != 0 {
		p.held = append(p.held, func() { s.ProposeCommit(t, c, delay, done) })
		s.mu.Unlock()
		return
	}
	s.proposed[t] = true
	s.mu.Unlock()

	s.State.Replica.ProposeThen(c, delay, func(r fsm.Result, err error) {
		s.mu.Lock()
		delete(s.proposed, t)
		s.mu.Unlock()
		done(r, err)
	})
}

// Awaits reports whether a pause may have to wait for t, whose decision is then sent to the agents at once, without
// giving the caller time to settle its own branches (A5, S1).
func (s *Pauses) Awaits(t Transaction) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.current.covers(t)
}

// catchUpAndHold waits for the backlog of commits (S1), holds back new ones (S2), and then waits for those that were
// proposed in between (S3).
func (s *Pauses) catchUpAndHold(ctx context.Context, p *pause, limit time.Duration) error {
	// Commits still flow during these steps, so a slow or dead database does not stall other transactions.
	if err := s.checkPausable(ctx, p); err != nil {
		return err
	}
	if err := s.awaitCommits(ctx, p, catchUpLimit); err != nil {
		return err
	}

	s.mu.Lock()
	if s.current != p {
		s.mu.Unlock()
		return errPauseEnded()
	}
	p.since = s.State.Now()
	p.expiry = time.AfterFunc(limit, func() { s.endPause(p.token, metrics.PauseExpired) })
	s.mu.Unlock()

	return s.awaitCommits(ctx, p, limit)
}

// awaitCommits waits until p's participants have applied the commits that are proposed or logged now.
func (s *Pauses) awaitCommits(ctx context.Context, p *pause, limit time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()

	// Read the proposals before the state. A commit that has left the proposals is then certain to be in the state.
	s.mu.Lock()
	proposed := slices.Collect(maps.Keys(s.proposed))
	s.mu.Unlock()
	isProposed := func(t Transaction) bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		return s.proposed[t]
	}

	var ids []string
	for _, t := range slices.DeleteFunc(proposed, func(t Transaction) bool { return !p.covers(t) }) {
		for ids = append(ids, t.ID()); isProposed(t); {
			if retry.Sleep(ctx, pausePoll) != nil {
				return rpc.Errorf(rpc.ReasonNotReady, "no pause, because the leader has not logged the earlier commits within %s; try again", limit)
			}
		}
	}
	for _, rec := range replicated.Read(s.State, (*fsm.Machine).Unfinished) {
		if p.coversRecord(rec) && s.State.DecisionLost(rec) {
			return rpc.ParticipantErrorf(p.participantOf(rec), rpc.ReasonConflictingState,
				"no pause, because the cluster has lost the decision of a transaction, which may be done in part: see 'concordat alerts list'")
		}
		if p.coversRecord(rec) && rec.State == fsm.Committing {
			ids = append(ids, rec.ID)
		}
	}

	for _, id := range ids {
		for late := s.lateParticipant(p, id); late != ""; late = s.lateParticipant(p, id) {
			if retry.Sleep(ctx, pausePoll) != nil {
				return rpc.ParticipantErrorf(late, rpc.ReasonParticipantUnavailable,
					"no pause, because participant %s has not applied the earlier commits within %s; try again, and if this lasts see 'concordat doctor'", late, limit)
			}
		}
	}
	return nil
}

// lateParticipant returns one of p's participants that has yet to apply the commit of an id, or "". The acknowledgements of
// other participants do not matter, so a service that is down does not block the backup of a database.
func (s *Pauses) lateParticipant(p *pause, id string) string {
	rec := s.State.Record(id)
	if rec == nil || rec.State != fsm.Committing {
		return ""
	}

	if acknowledged := s.Transactions.Acknowledged(id); acknowledged != nil && acknowledged.State.Commit() && acknowledged.Attempt == rec.Attempt {
		rec = acknowledged
	}

	// A heuristic outcome counts as late until its Finish is logged, where checkWhole finds it.
	for _, b := range rec.Branches {
		if p.participants[b.Participant] != nil && b.Settled != fsm.SettledDone {
			return b.Participant
		}
	}
	return ""
}

// releasePause proposes the decisions that a pause has held back, and starts the cooldown (see cooldownFactor). It returns
// nil if the pause has already ended.
func (s *Pauses) releasePause(token string) (p *pause, held time.Duration) {
	s.mu.Lock()
	if p = s.current; p == nil || p.token != token {
		s.mu.Unlock()
		return nil, 0
	}
	s.current = nil
	s.mu.Unlock()

	if p.since != 0 {
		p.expiry.Stop()
		held = s.State.Now() - p.since
	}
	time.AfterFunc(cooldownFactor*held, func() { s.turn.Release(1) })

	// If this node leads again, a decision of the old leadership must not slip past a pause of the new one.
	s.Transactions.UnlessClosed(func() {
		for _, propose := range p.held {
			propose()
		}
	})
	return p, held
}
