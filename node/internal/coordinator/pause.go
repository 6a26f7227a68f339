package coordinator

import (
	"context"
	"crypto/rand"
	"maps"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/retry"
)

// During a pause, no transaction is committed in one of its participants and not yet in another. So the snapshots and
// log positions that are taken there meanwhile fit together. The rules S1 to S5 are in docs/design/pause.md.
//
// A pause exists only in the leader's memory, and may end at any time. That is safe, because its caller trusts nothing
// until Resume has confirmed it.

const (
	// catchUpLimit is how long a pause waits for the earlier commits before it holds new ones back (S1).
	catchUpLimit = 3 * time.Second
	// pausePoll is the interval at which it looks at those commits.
	pausePoll = time.Millisecond
	// restFactor keeps pauses to a tenth of the time (S5).
	restFactor = 9
)

// The values of the label "result".
const pauseResumed, pauseRefused, pauseExpired, pauseFailed = "resumed", "refused", "expired", "failed"

// pauses is what a leader knows about pauses.
type pauses struct {
	// turn is held from the start of a pause until the end of the rest after it. Callers get it in their order of arrival.
	turn *semaphore.Weighted

	mu       sync.Mutex // guards the fields below, and the changing ones of current
	current  *pause
	waiting  map[string]bool       // the callers that wait for turn
	proposed map[*transaction]bool // the decisions to commit that are on their way to the log
}

func newPauses() *pauses {
	return &pauses{turn: semaphore.NewWeighted(1), waiting: map[string]bool{}, proposed: map[*transaction]bool{}}
}

type pause struct {
	token, caller string
	participants  map[string]*fsm.Participant // as they were at its start

	// These change.
	since  time.Duration // in Leadership.now: when it began to hold commits back; 0 while it catches up
	expiry *time.Timer   // set with since
	held   []func()      // each proposes a decision
}

// covers reports whether t has a branch in one of the participants. p may be nil.
func (p *pause) covers(t *transaction) bool {
	return p != nil && slices.ContainsFunc(t.participants, func(c *participantClient) bool { return p.participants[c.name] != nil })
}

// coversRecord is covers for a record, which may be nil.
func (p *pause) coversRecord(rec *fsm.Txn) bool {
	return rec != nil && slices.ContainsFunc(rec.Branches, func(b fsm.Branch) bool { return p.participants[b.Participant] != nil })
}

func (p *pause) names() []string { return slices.Sorted(maps.Keys(p.participants)) }

// awaitedByPause reports whether a pause may have to wait for t, which then skips the delay of A5 (S1).
func (t *transaction) awaitedByPause() bool {
	s := t.l.pauses
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.current.covers(t)
}

// propose logs a Begin or a Decide. If that decides COMMIT, it first waits for the end of a pause (S2). It does not block.
func (t *transaction) propose(c *fsmpb.Command, delay time.Duration, done func(fsm.Result, error)) {
	if commits := c.GetDecide().GetCommit() || fsm.OnlyApplications(c.GetBegin()); !commits {
		t.l.Replica.ProposeThen(c, delay, done)
		return
	}

	s := t.l.pauses
	s.mu.Lock()
	if p := s.current; p.covers(t) && p.since != 0 {
		p.held = append(p.held, func() { t.propose(c, delay, done) })
		s.mu.Unlock()
		return
	}
	s.proposed[t] = true
	s.mu.Unlock()

	t.l.Replica.ProposeThen(c, delay, func(r fsm.Result, err error) {
		s.mu.Lock()
		delete(s.proposed, t)
		s.mu.Unlock()
		done(r, err)
	})
}

// Pause returns when the participants have applied every commit, and get no new one until Resume or the limit.
func (l *Leadership) Pause(ctx context.Context, participants []string, limit time.Duration) (*pb.PauseResponse, error) {
	p, err := l.startPause(ctx, participants, limit)
	if err != nil {
		return nil, err
	}

	resp := &pb.PauseResponse{Token: p.token}
	for _, name := range p.names() {
		if d := p.participants[name].Database; d != nil {
			resp.Databases = append(resp.Databases, &pb.PausedDatabase{Participant: name, Instance: d.Instance})
		}
	}
	return resp, nil
}

func (l *Leadership) startPause(ctx context.Context, participants []string, limit time.Duration) (*pause, error) {
	ctx, cancel := BeforeDeadline(ctx)
	defer cancel()
	defer context.AfterFunc(l.ctx, cancel)()

	caller := access.CallerOf(ctx)
	for _, name := range participants {
		if !caller.MayPause(name) {
			return nil, participantErrorf(name, rpc.ReasonPermissionDenied, "%s may not pause participant %s; an operator can add it to --pause of 'concordat access grant %[1]s'", caller, name)
		}
		if r := l.participant(name); r == nil || r.State == fsm.ParticipantRemoved {
			return nil, participantErrorf(name, rpc.ReasonParticipantUnknown, "the registry has no participant %q", name)
		}
	}
	if err := l.awaitTurn(ctx, caller.String()); err != nil {
		return nil, err
	}

	p := &pause{token: rand.Text(), caller: caller.String(), participants: map[string]*fsm.Participant{}}
	for _, name := range participants {
		p.participants[name] = l.participant(name)
	}
	l.pauses.mu.Lock()
	l.pauses.current = p
	l.pauses.mu.Unlock()

	err := l.catchUpAndHold(ctx, p, limit)
	if err == nil {
		return p, nil
	}
	if l.endPause(p.token, pauseFailed); l.ctx.Err() != nil {
		return nil, NotLeader(l.Replica)
	}
	return nil, err
}

// awaitTurn acquires pauses.turn. Each caller has one place in the queue, so that a busy report cannot starve the backups.
func (l *Leadership) awaitTurn(ctx context.Context, caller string) error {
	s := l.pauses
	s.mu.Lock()
	alreadyWaits := s.waiting[caller]
	s.waiting[caller] = true
	s.mu.Unlock()

	if !alreadyWaits {
		err := s.turn.Acquire(ctx, 1)
		s.mu.Lock()
		delete(s.waiting, caller)
		s.mu.Unlock()
		if err == nil {
			return nil
		}
	}

	if l.ctx.Err() != nil {
		return NotLeader(l.Replica)
	}
	e := rpc.Errorf(rpc.ReasonOverloaded, "other pauses come first, and each is followed by a rest %d times as long; try again", restFactor)
	e.RetryAfter = 250 * time.Millisecond
	return e
}

// catchUpAndHold applies S1 to S3.
func (l *Leadership) catchUpAndHold(ctx context.Context, p *pause, limit time.Duration) error {
	// Commits still flow during these steps. So no transaction waits for the delay of A5, or for a database that is dead.
	if err := l.checkPausable(ctx, p); err != nil {
		return err
	}
	if err := l.awaitCommits(ctx, p, catchUpLimit); err != nil {
		return err
	}

	s := l.pauses
	s.mu.Lock()
	if s.current != p {
		s.mu.Unlock()
		return errPauseEnded()
	}
	p.since, p.expiry = l.now(), time.AfterFunc(limit, func() { l.endPause(p.token, pauseExpired) })
	s.mu.Unlock()

	return l.awaitCommits(ctx, p, limit)
}

// checkPausable returns an error if a participant cannot apply commits now, or waits for an operator.
func (l *Leadership) checkPausable(ctx context.Context, p *pause) error {
	l.awaitProbes(ctx, 2*probeTimeout, slices.Collect(maps.Values(p.participants)))
	for _, name := range p.names() {
		r, down := p.participants[name], l.client(name).down()
		if d := r.Database; down == nil && d != nil && !d.Admitted() {
			down = errPending
		}
		if down != nil {
			return participantErrorf(name, rpc.ReasonParticipantUnavailable, "no pause, because participant %s is unavailable: see 'concordat doctor'", name)
		}

		// Only then can a branch be prepared whose outcome the log lacks. Its other branches may have committed.
		lacksOutcomes := l.generation > 1 || r.Database != nil && r.Database.UncheckedBelow > 0
		if lacksOutcomes && l.mayHoldWaiting(r) {
			return participantErrorf(name, rpc.ReasonConflictingState, "no pause, because participant %s has a prepared branch that waits for an operator, "+
				"or did not list its branches in time: see 'concordat participants census --needs-operator'", name)
		}
	}
	return l.checkWhole(p)
}

// checkWhole returns an error if the cluster knows that a transaction may be done only in a part of p's participants,
// or if one of them has got another server since p began (S4).
func (l *Leadership) checkWhole(p *pause) error {
	waitsForOperator := func(participant, problem string) error {
		return participantErrorf(participant, rpc.ReasonConflictingState,
			"participant %s %s, so a transaction may be done in part: see 'concordat alerts list'", participant, problem)
	}

	for _, name := range p.names() {
		before, now := p.participants[name], l.participant(name)
		losses := read(l, func(m *fsm.Machine) int { listed, _ := m.CountLosses(name); return listed })
		switch {
		case now.Incarnation != before.Incarnation, before.Database != nil && !now.Counts(before.Database.Epoch):
			return participantErrorf(name, rpc.ReasonParticipantUnavailable, "participant %s has restarted or failed over during the pause; try again", name)
		case losses > 0:
			return waitsForOperator(name, "has lost commits")
		case len(now.Splits) > 0:
			return waitsForOperator(name, "has committed a branch against its decision")
		case now.Quarantine != nil:
			return waitsForOperator(name, "claims that the cluster has lost history")
		}
	}

	for _, id := range read(l, (*fsm.Machine).NeedsOperator) {
		if rec := l.record(id); p.coversRecord(rec) {
			return waitsForOperator(p.participantOf(rec), "has a transaction that waits for an operator")
		}
	}
	return nil
}

// participantOf returns one of p's participants that has a branch of rec.
func (p *pause) participantOf(rec *fsm.Txn) string {
	return rec.Branches[slices.IndexFunc(rec.Branches, func(b fsm.Branch) bool { return p.participants[b.Participant] != nil })].Participant
}

// awaitCommits waits until p's participants have applied the commits that are proposed or logged now.
func (l *Leadership) awaitCommits(ctx context.Context, p *pause, limit time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()

	// The proposals come first: one that is no longer among them is in the state.
	s := l.pauses
	s.mu.Lock()
	proposed := slices.Collect(maps.Keys(s.proposed))
	s.mu.Unlock()
	isProposed := func(t *transaction) bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		return s.proposed[t]
	}

	var ids []string
	for _, t := range slices.DeleteFunc(proposed, func(t *transaction) bool { return !p.covers(t) }) {
		for ids = append(ids, t.id); isProposed(t); {
			if retry.Sleep(ctx, pausePoll) != nil {
				return rpc.Errorf(rpc.ReasonNotReady, "no pause, because the leader has not logged the earlier commits within %s; try again", limit)
			}
		}
	}
	for _, rec := range read(l, (*fsm.Machine).Unfinished) {
		if p.coversRecord(rec) && l.decisionLost(rec) {
			return participantErrorf(p.participantOf(rec), rpc.ReasonConflictingState,
				"no pause, because the cluster has lost the decision of a transaction, which may be done in part: see 'concordat alerts list'")
		}
		if p.coversRecord(rec) && rec.State == fsm.Committing {
			ids = append(ids, rec.ID)
		}
	}

	for _, id := range ids {
		for late := l.lateParticipant(p, id); late != ""; late = l.lateParticipant(p, id) {
			if retry.Sleep(ctx, pausePoll) != nil {
				return participantErrorf(late, rpc.ReasonParticipantUnavailable,
					"no pause, because participant %s has not applied the earlier commits within %s; try again, and if this lasts see 'concordat doctor'", late, limit)
			}
		}
	}
	return nil
}

// lateParticipant returns one of p's participants that has yet to apply the commit of an id, or "". The acknowledgements
// of other participants do not matter, so a service that is down keeps no database from its backup.
func (l *Leadership) lateParticipant(p *pause, id string) string {
	rec := l.record(id)
	if rec == nil || rec.State != fsm.Committing {
		return ""
	}

	l.mu.Lock()
	t := l.transactions[id] // nil in the backlog
	l.mu.Unlock()
	if t != nil {
		if acknowledged, _, _ := t.state(); acknowledged != nil && acknowledged.State.Commit() && acknowledged.Attempt == rec.Attempt {
			rec = acknowledged
		}
	}

	// A heuristic outcome counts as late until its Finish is logged, where checkWhole finds it.
	for _, b := range rec.Branches {
		if p.participants[b.Participant] != nil && b.Settled != fsm.SettledDone {
			return b.Participant
		}
	}
	return ""
}

// Resume ends a pause. It succeeds only if the pause has lasted until this call (S4).
func (l *Leadership) Resume(ctx context.Context, token string) (*pb.ResumeResponse, error) {
	p, held := l.releasePause(token)
	if p == nil {
		return nil, errPauseEnded()
	}

	// A deposed leader still has its pause, while its successor commits.
	err := errPauseEnded()
	if l.Verify(ctx) == nil {
		err = l.checkWhole(p)
	}
	if err != nil {
		l.recordPause(p, held, pauseFailed)
		return nil, err
	}
	l.recordPause(p, held, pauseResumed)
	return &pb.ResumeResponse{HeldSeconds: held.Seconds()}, nil
}

func errPauseEnded() error {
	return rpc.Errorf(rpc.ReasonConflictingState, "the pause has ended early: it has reached its limit, the leader has changed, "+
		"or an operator has committed a transaction; discard what was read during it, and try again")
}

// interruptPause ends the current pause, because an operator's commit does not wait for it.
func (l *Leadership) interruptPause() { l.endPause(l.pauseToken(), pauseFailed) }

// pauseToken returns the token of the current pause, or "".
func (l *Leadership) pauseToken() string {
	l.pauses.mu.Lock()
	defer l.pauses.mu.Unlock()
	if p := l.pauses.current; p != nil {
		return p.token
	}
	return ""
}

// endPause ends a pause without success. It does nothing if that has ended before.
func (l *Leadership) endPause(token, result string) {
	if p, held := l.releasePause(token); p != nil {
		l.recordPause(p, held, result)
	}
}

// releasePause proposes the decisions that a pause has held back, and starts the rest. It returns nil if that pause has
// ended before.
func (l *Leadership) releasePause(token string) (p *pause, held time.Duration) {
	s := l.pauses
	s.mu.Lock()
	if p = s.current; p == nil || p.token != token {
		s.mu.Unlock()
		return nil, 0
	}
	s.current = nil
	s.mu.Unlock()

	if p.since != 0 {
		p.expiry.Stop()
		held = l.now() - p.since
	}
	time.AfterFunc(restFactor*held, func() { s.turn.Release(1) })

	// If this node leads again, a decision of the old leadership must not slip past a pause of the new one.
	if l.handlers.enter() {
		defer l.handlers.leave()
		for _, propose := range p.held {
			propose()
		}
	}
	return p, held
}

// recordPause counts and logs a pause that has ended.
func (l *Leadership) recordPause(p *pause, held time.Duration, result string) {
	if p.since == 0 {
		result = pauseRefused
	} else {
		l.metrics.paused.WithLabelValues(result).Observe(held.Seconds())
	}
	l.metrics.pauses.WithLabelValues(result).Inc()
	l.Log.Info("a pause has ended", "result", result, "caller", p.caller, "participants", p.names(), "duration", held, "transactions", len(p.held))
}
