package participant

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/rpc/interactive"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/tracing"
)

const (
	// maxOpenAge limits the life of an open branch, however busy it is (H6).
	maxOpenAge = 5 * time.Minute
	// slotWait is short because transactions that wait for slots at different participants can deadlock.
	slotWait = 250 * time.Millisecond
	// startWait is how long Do waits for a Server that is still starting.
	startWait = 5 * time.Second
)

// The ways in which an open branch ends, used as a metric label.
const (
	endSubmitted = "submitted" // a Prepare had the right receipts
	endMismatch  = "mismatch"  // a Prepare had other receipts, or arrived during an operation
	endReleased  = "released"  // by a Release, a Rollback or a shutdown
	endTimeout   = "timeout"
	endFailed    = "failed" // an operation met a conflict or lost its session
	endEmpty     = "empty"  // its first operation failed; the run may open it again
)

// OpenBranches is the table of the open branches that one process owns. It implements H1 and H4 to H6 for an
// Interactive resource manager, and is safe for concurrent use.
type OpenBranches struct {
	rm      Interactive
	slots   chan struct{} // semaphore: one per session
	started chan struct{} // closed by the first Server.Advertise

	mu       sync.Mutex // guards the fields below and the mutable fields of the branches
	server   *Server    // nil before Server.Advertise and after Server.Close
	branches map[string]*openBranch
	ended    recent[runID, bool] // keeps late calls from opening a branch again; safety rests on H1
}

type runID struct{ id, run string }

// openBranch has one session. While an operation runs, that operation closes the session if the branch ends.
type openBranch struct {
	interactive.Transaction
	opened time.Time
	turn   chan struct{}   // capacity 1; serialises operations
	ctx    context.Context // ends with the branch
	cancel context.CancelFunc
	span   tracing.Span

	session         Session // nil until the first operation has begun it
	running         bool
	idleSince       time.Time
	count, checksum uint64 // of the successful operations
	timer           *time.Timer
}

// NewOpenBranches returns an empty table for at most limit branches of rm.
func NewOpenBranches(rm Interactive, limit int) *OpenBranches {
	return &OpenBranches{rm: rm, slots: make(chan struct{}, limit), started: make(chan struct{}), branches: map[string]*openBranch{}}
}

// Do runs op in the branch of the transaction that ctx must carry, and adds the receipt to its scope.
func (o *OpenBranches) Do(ctx context.Context, op Operation) error {
	scope := interactive.FromContext(ctx)
	if err := scope.Check(); err != nil {
		return err
	}
	s, err := o.awaitServer(ctx)
	if err != nil {
		return err
	}
	if err := scope.Start(); err != nil {
		return err
	}
	report, cause := interactive.Report{Failure: interactive.RollbackOnly}, "an operation panicked"
	defer func() { scope.Finish(report, cause) }()
	receipt, err := o.route(ctx, s, scope, op)
	if err != nil {
		report.Failure, cause = failureOf(err), err.Error()
		return err
	}
	report = interactive.Report{Receipts: []interactive.Receipt{receipt}}
	return nil
}

// awaitServer returns the Server, or nil if it is closed.
func (o *OpenBranches) awaitServer(ctx context.Context) (*Server, error) {
	select {
	case <-o.started:
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	case <-time.After(startWait):
		return nil, errors.New("the store cannot join a transaction because it is not served: pass it to participant.Serve")
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.server, nil
}

// route runs op here or at the endpoint that owns the branch (H4).
func (o *OpenBranches) route(ctx context.Context, s *Server, scope *interactive.Scope, op Operation) (r interactive.Receipt, err error) {
	if s == nil {
		return r, ErrLost
	}
	r = interactive.Receipt{Participant: s.cfg.Name, Owner: s.peers.self(), Count: 1}
	known, called := scope.Owner(s.cfg.Name), false
	err = ErrLost
	if known == "" || known == r.Owner {
		r.Checksum, err = o.run(ctx, scope.Transaction, known == "", func(_ context.Context, session Session) error {
			called = true
			return op.Local(session)
		})
		if called || !errors.Is(err, ErrInUse) {
			return r, err
		}
	}
	for _, address := range s.peers.find(ctx, known) {
		if id, joined, err := s.peers.join(ctx, address, scope.Transaction, op.Remote); joined {
			r.Owner, r.Checksum = interactive.OwnerOf(address), id
			return r, err
		}
	}
	return r, err
}

// run runs one operation in a branch of this process and returns its id. With create it opens a missing branch.
func (o *OpenBranches) run(ctx context.Context, t interactive.Transaction, create bool, op func(context.Context, Session) error) (id uint64, err error) {
	b, err := o.enter(ctx, t, create)
	if err != nil {
		return 0, err
	}
	id, err = rand.Uint64(), ErrBroken // the error stays if op panics
	defer func() { err = o.leave(b, id, err) }()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(b.ctx, cancel)()
	if b.session == nil {
		if err := o.begin(ctx, b); err != nil {
			return 0, err
		}
	}
	return id, b.session.Run(ctx, func() error { return op(ctx, b.session) })
}

// enter waits until no other operation runs in the branch of t, and marks it as running.
func (o *OpenBranches) enter(ctx context.Context, t interactive.Transaction, create bool) (*openBranch, error) {
	for {
		b, err := o.lookUp(ctx, t, create)
		if err != nil {
			return nil, err
		}
		select {
		case b.turn <- struct{}{}:
		case <-b.ctx.Done():
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		case <-time.After(max(b.IdleTimeout, time.Second)):
			return nil, Abort(pb.Reason_TIMEOUT, "another operation of the transaction is still running: "+
				"the function passed to Do must not wait for a call that uses the same store")
		}
		o.mu.Lock()
		open := b.ctx.Err() == nil
		b.running = b.running || open
		o.mu.Unlock()
		if open {
			return b, nil
		}
	}
}

func (o *OpenBranches) lookUp(ctx context.Context, t interactive.Transaction, create bool) (*openBranch, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	b := o.branches[t.ID]
	switch {
	case b != nil && b.Run == t.Run:
		return b, nil
	case !create, o.server == nil, o.ended.get(runID{t.ID, t.Run}):
		return nil, ErrLost
	case b != nil:
		return nil, ErrInUse
	}
	t.Priority = cmp.Or(t.Priority, math.MaxUint64)
	b = &openBranch{Transaction: t, opened: time.Now(), idleSince: time.Now(), turn: make(chan struct{}, 1)}
	b.ctx, b.cancel = context.WithCancel(context.Background())
	b.timer = time.AfterFunc(t.IdleTimeout, func() { o.expire(b) })
	_, b.span = tracing.Start(ctx, "open_branch", t.ID)
	b.span.Set("participant", o.server.cfg.Name)
	o.branches[t.ID] = b
	return b, nil
}

// begin gives b a slot and a session.
func (o *OpenBranches) begin(ctx context.Context, b *openBranch) error {
	select {
	case o.slots <- struct{}{}:
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-time.After(slotWait):
		return Abort(pb.Reason_EXHAUSTED, "the endpoint has its limit of %d open branches; a retry can help", cap(o.slots))
	}
	session, err := o.rm.Begin(ctx, b.Transaction)
	if err != nil {
		<-o.slots
		return err
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	b.session = session
	return nil
}

// leave records the result of an operation and returns its final error.
func (o *OpenBranches) leave(b *openBranch, id uint64, err error) error {
	o.mu.Lock()
	b.running, b.idleSince = false, time.Now()
	switch {
	case b.ctx.Err() != nil:
		if !errors.Is(err, ErrBroken) {
			err = ErrLost
		}
	case err == nil:
		b.count++
		b.checksum += id
	case b.session != nil && EndsBranch(err):
		o.remove(b, endFailed)
	case b.count == 0: // the caller has no receipt, so it would not release the branch
		o.remove(b, endEmpty)
	}
	ended := b.ctx.Err() != nil
	if !ended {
		b.timer.Reset(b.timeLeft())
	}
	o.mu.Unlock()
	if ended {
		o.closeSession(b.session)
	}
	<-b.turn
	return err
}

// timeLeft returns the time until b expires (H6).
func (b *openBranch) timeLeft() time.Duration {
	left := maxOpenAge - time.Since(b.opened)
	if b.running {
		return left
	}
	return min(left, b.IdleTimeout-time.Since(b.idleSince))
}

func (o *OpenBranches) expire(b *openBranch) {
	var session Session
	o.mu.Lock()
	switch left := b.timeLeft(); {
	case b.ctx.Err() != nil:
	case left > 0:
		b.timer.Reset(left)
	default:
		o.server.log.Warn("an open branch timed out and is rolled back", "txn", b.ID, "age", time.Since(b.opened), "operations", b.count,
			"idle_timeout", b.IdleTimeout)
		session = o.remove(b, endTimeout)
	}
	o.mu.Unlock()
	o.closeSession(session)
}

// remove ends b. It returns the session to close, or nil if an operation still uses it. o.mu must be held.
func (o *OpenBranches) remove(b *openBranch, how string) Session {
	delete(o.branches, b.ID)
	b.timer.Stop()
	b.cancel()
	b.span.Set("end", how)
	b.span.End(nil)
	if how != endEmpty {
		o.ended.put(runID{b.ID, b.Run}, true)
	}
	o.server.metrics.openEnded.WithLabelValues(how).Inc()
	if b.running {
		return nil
	}
	return b.session
}

func (o *OpenBranches) closeSession(session Session) {
	if session != nil {
		session.Close()
		<-o.slots
	}
}

// prepare prepares the open branch of w if r confirms exactly its operations (H1). Otherwise it rolls the branch back
// and votes from the journal. The branch leaves the table first, so no operation, timeout or Release reaches it (H5, H6).
func (o *OpenBranches) prepare(ctx context.Context, rm ResourceManager, w Work, r interactive.Receipt) (Vote, error) {
	o.mu.Lock()
	b := o.branches[w.ID]
	if b == nil || b.count == 0 {
		o.mu.Unlock()
		return rm.Prepare(ctx, w)
	}
	count, how := b.count, endMismatch
	if !b.running && b.count == r.Count && b.checksum == r.Checksum {
		how = endSubmitted
	}
	session := o.remove(b, how)
	o.mu.Unlock()
	if how == endSubmitted {
		defer o.closeSession(session)
		return session.Prepare(ctx, w)
	}
	o.closeSession(session)
	vote, err := rm.Prepare(ctx, w) // a late call may have opened b after the real branch was prepared
	if vote.Code == pb.Reason_LOST {
		vote.Message = fmt.Sprintf("the receipts (count %d) do not match the operations of the branch (count %d): "+
			"a call was repeated, is still running, or its receipt was not submitted; run the transaction again", r.Count, count)
	}
	return vote, err
}

// release rolls back the open branch of a run, or of any run of id if run is empty.
func (o *OpenBranches) release(id, run string) {
	var session Session
	o.mu.Lock()
	if b := o.branches[id]; b != nil && (run == "" || b.Run == run) {
		session = o.remove(b, endReleased)
	} else if run != "" {
		o.ended.put(runID{id, run}, true) // a call may still be on its way
	}
	o.mu.Unlock()
	o.closeSession(session)
}

// snapshot returns copies of the branches that have a session, oldest first.
func (o *OpenBranches) snapshot() (list []openBranch) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, b := range o.branches {
		if b.session != nil {
			list = append(list, *b)
		}
	}
	slices.SortFunc(list, func(a, b openBranch) int { return a.opened.Compare(b.opened) })
	return list
}

func (o *OpenBranches) start(s *Server) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.server = s
	select {
	case <-o.started:
	default:
		close(o.started)
	}
}

// Close rolls back all open branches and rejects new ones. Server.Close calls it.
func (o *OpenBranches) Close() {
	var sessions []Session
	o.mu.Lock()
	for _, b := range o.branches {
		sessions = append(sessions, o.remove(b, endReleased))
	}
	o.server = nil
	o.mu.Unlock()
	for _, session := range sessions {
		o.closeSession(session)
	}
}
