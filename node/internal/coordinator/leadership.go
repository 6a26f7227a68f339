package coordinator

import (
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/receipt"
)

// Leadership holds the leader's in-memory state for one term and generation. It is safe for concurrent use.
type Leadership struct {
	*Coordinator
	ctx           context.Context
	end           context.CancelFunc // cancels ctx
	mostIDs       atomic.Value       // string: the identity with the most ids while Retention.Outcomes is reached, or ""
	retained      atomic.Int64       // see retainedFor
	ending        atomic.Bool        // a new generation is being logged
	claiming      chan struct{}      // a mutex that proposeGeneration holds while it waits for the log
	Term          uint64
	continued     bool // this process has led in the same term before
	ClusterID     string
	clusterDigest string // stands for ClusterID in the names of application branches
	generation    uint32
	start         time.Time
	previousHeard time.Time // see cluster.Leadership
	serving       time.Time // when it began to take requests
	attempts      *twophase.Attempts
	driver        twophase.Config

	wg       sync.WaitGroup // background goroutines
	handlers gate           // entered by the handler of each transaction

	// inactive counts the transactions that are exempt from Limits.Active; see transaction.setInactive.
	inactive atomic.Int64
	quotas   quotas

	alerts    AlertSet // of the cluster
	conflicts conflictState
	backlog   backlog
	heldRuns  recent[heldRun]
	reports   *reports
	unlisted  unlistedBranches
	outages   outages
	pauses    *pauses
	reach     sync.Map // twophase.Reach by participant, for drivers: they must not take mu

	mu           sync.Mutex // guards the fields below
	transactions map[string]*transaction
	clients      map[string]*participantClient
	closed       bool
}

func (c *Coordinator) newLeadership(ctx context.Context, won cluster.Leadership) *Leadership {
	ctx, end := context.WithCancel(ctx)
	l := &Leadership{
		Coordinator: c, alerts: AlertSet{Log: c.Log}, reports: newReports(), pauses: newPauses(),
		unlisted: unlistedBranches{latest: recent[preparedBranch]{perCaller: keptUnlisted}},
		ctx:      ctx, end: end, Term: won.Term, continued: won.Continued, start: time.Now(), claiming: make(chan struct{}, 1), quotas: newQuotas(c.Config.Limits),
		transactions: map[string]*transaction{}, clients: map[string]*participantClient{}, conflicts: conflictState{inOrderUntil: map[string]time.Duration{}},
	}
	l.driver = twophase.Config{RetryMin: c.Config.RetryMin, RetryMax: c.Config.RetryMax, Jitter: jitter, InOrder: l.inOrder, Reach: l.reachOf, Backlog: l.inactive.Load}
	c.Replica.View(func(m *fsm.Machine) { l.ClusterID, l.generation = m.ClusterID(), m.Generation() })
	l.heldRuns.perCaller = keptHeldRuns
	if read(l, (*fsm.Machine).OutcomeCount) < c.Config.Retention.Outcomes {
		l.retained.Store(int64(c.Config.Retention.Age))
	}
	l.clusterDigest = receipt.Digest(l.ClusterID)
	return l
}

// jitter returns a random duration between d/2 and d.
func jitter(d time.Duration) time.Duration {
	return d/2 + rand.N(d/2+1)
}

// now returns the monotonic time since the leadership started. It is never 0, which means "not scheduled".
func (l *Leadership) now() time.Duration { return time.Since(l.start) + 1 }

// read returns the result of a query of the replicated state.
func read[T any](l *Leadership, query func(*fsm.Machine) T) (result T) {
	l.Replica.View(func(m *fsm.Machine) { result = query(m) })
	return result
}

// record returns the full record of an id, or nil.
func (l *Leadership) record(id string) *fsm.Txn {
	return read(l, func(m *fsm.Machine) *fsm.Txn { return m.Txn(id) })
}

// participant returns a participant's registry record, or nil.
func (l *Leadership) participant(name string) *fsm.Participant {
	return read(l, func(m *fsm.Machine) *fsm.Participant { return m.Participant(name) })
}

// registered returns the participants that are not removed.
func (l *Leadership) registered() []*fsm.Participant {
	return slices.DeleteFunc(read(l, (*fsm.Machine).Participants), func(p *fsm.Participant) bool { return p.State == fsm.ParticipantRemoved })
}

// addLocked adds a transaction with branches at the named participants, whose payloads have the given size. The caller
// holds l.mu and has checked that the id is unused.
func (l *Leadership) addLocked(id, submitter string, digest fsm.Digest, participants []string, bytes int) *transaction {
	t := &transaction{
		l: l, id: id, submitter: submitter, digest: digest, begun: l.now(), participants: make([]*participantClient, len(participants)),
		decided: make(chan struct{}), completed: make(chan struct{}),
		handler: handlerState{branches: make([]branchState, len(participants)), bytes: bytes},
	}
	for i, name := range participants {
		t.participants[i] = l.clientLocked(name)
	}
	l.transactions[id] = t
	l.quotas.unfinished.Add(submitter, 1)
	l.quotas.bytes.Add(submitter, bytes)
	t.countActive(1)
	return t
}

// remove undoes addLocked.
func (l *Leadership) remove(t *transaction) {
	l.mu.Lock()
	delete(l.transactions, t.id)
	l.quotas.unfinished.Add(t.submitter, -1)
	l.quotas.bytes.Add(t.submitter, -t.handler.bytes)
	l.mu.Unlock()
	t.countActive(-1)
	if t.resumed {
		l.resumedFinished()
	}
}

// transaction returns the unfinished transaction with the id, or nil.
func (l *Leadership) transaction(id string) *transaction {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.transactionLocked(id)
}

// all returns a snapshot of the unfinished transactions, without the backlog.
func (l *Leadership) all() []*transaction {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Collect(maps.Values(l.transactions))
}

// client returns the client for a participant, creating it on first use.
func (l *Leadership) client(name string) *participantClient {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.clientLocked(name)
}

func (l *Leadership) clientLocked(name string) *participantClient {
	p := l.clients[name]
	if p == nil {
		p = newParticipantClient(l, name)
		l.clients[name] = p
		if !l.closed {
			l.wg.Go(func() { p.run(l.ctx) })
			l.wg.Go(func() { p.watchDatabase(l.ctx) })
		}
	}
	return p
}

// wake ends the backoff of all branches at a participant and returns their number.
func (l *Leadership) wake(participant string) (woken uint32) {
	for _, t := range l.all() {
		if t.wake(participant) {
			woken++
		}
	}
	return woken
}

// propose logs a command and waits for its result. It converts a failure or rejection to a client error.
func (l *Leadership) propose(ctx context.Context, id string, c *fsmpb.Command) (fsm.Result, error) {
	r, err := l.Replica.Propose(ctx, c)
	switch {
	case err != nil && !cluster.NotApplied(err):
		return r, txnErrorf(id, rpc.ReasonOutcomeUnknown, "it is not known whether the command was applied; run it again: %w", err)
	case err != nil:
		return r, proposeError(err, id)
	case r.Rejection != nil:
		return r, rejectionError(r.Rejection, id)
	}
	return r, nil
}

// Verify confirms with a quorum that this node still leads, and otherwise returns NOT_LEADER. It must precede any
// response that would be wrong if a newer leader existed (P7).
func (l *Leadership) Verify(ctx context.Context) error {
	if err := l.Replica.VerifyLeader(ctx); err != nil || l.ctx.Err() != nil {
		return NotLeader(l.Replica)
	}
	return nil
}

// close fails the waiting callers and waits for all handlers and goroutines. l.ctx must be done.
func (l *Leadership) close() {
	l.mu.Lock()
	l.closed = true
	l.mu.Unlock()
	for _, t := range l.all() {
		t.shared.mu.Lock()
		t.fail(txnErrorf(t.id, rpc.ReasonOutcomeUnknown, // not ABORT (P10)
			"this node lost the leadership while transaction %s was in progress; submit the same id and content again, or abort the id, to learn its outcome", t.id))
		t.shared.mu.Unlock()
	}
	l.handlers.close()
	l.wg.Wait()
}

// gate admits goroutines until it is closed. A goroutine may enter it again before it has left.
type gate struct {
	mu     sync.Mutex // guards closed, and the additions to inside
	closed bool
	inside sync.WaitGroup
}

// enter reports whether the gate is open. If so, the caller must call leave.
func (g *gate) enter() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.closed {
		g.inside.Add(1)
	}
	return !g.closed
}

func (g *gate) leave() { g.inside.Done() }

// close closes the gate and waits until all have left.
func (g *gate) close() {
	g.mu.Lock()
	g.closed = true
	g.mu.Unlock()
	g.inside.Wait()
}
