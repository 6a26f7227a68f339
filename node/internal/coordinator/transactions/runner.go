package transactions

import (
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator/census"
	"github.com/concordat-tx/concordat/node/internal/coordinator/history"
	"github.com/concordat-tx/concordat/node/internal/coordinator/interactive"
	"github.com/concordat-tx/concordat/node/internal/coordinator/metrics"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/coordinator/pause"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/node/internal/coordinator/reports"
	"github.com/concordat-tx/concordat/node/internal/coordinator/retention"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
)

// Config configures a Runner.
type Config struct {
	Limits Limits
	// AlertAfter is how long a transaction may stay unfinished before an alert fires (P11).
	AlertAfter time.Duration
	// RetryMin and RetryMax bound the backoff between calls to one branch.
	RetryMin, RetryMax time.Duration
}

// Deps is what a Runner needs.
type Deps struct {
	Config  Config
	State   *replicated.State
	Clients *participants.Clients
	Pauses  *pause.Pauses // every decision to commit passes through it
	Metrics *metrics.Leader
	Log     hclog.Logger

	// Submit uses these to parse receipts, to admit an id, and to keep the caller's report.
	Runs      *interactive.Runs
	Retention *retention.Keeper
	DiskLow   func() bool
	Reports   *reports.Store

	// Only Abort uses these, to find out whether an id may have committed in a lost history.
	History *history.Checker
	Census  *census.Census
}

// Runner runs the unfinished transactions of one leadership. It is safe for concurrent use.
type Runner struct {
	Deps
	driver   twophase.Config
	handlers gate // entered by the handler of each transaction

	// inactive counts the transactions that are exempt from Limits.Active; see transaction.setInactive.
	inactive  atomic.Int64
	quotas    quotas
	conflicts conflictState
	backlog   backlog

	// A driver runs with its transaction's shared.mu held, and must not take mu.
	mu sync.Mutex // guards the fields below

	// transactions has the unfinished transactions by id, except those that still wait in backlog. A new one is added
	// before its Begin is proposed, so that a second Submit of the id waits for the same transaction.
	//
	// Invariant: each entry counts once in quotas.unfinished, under its submitter.
	transactions map[string]*transaction

	// closed is set when the leadership has ended, and is never cleared. No Submit begins a transaction after that.
	closed bool
}

// New returns a Runner. Call Resume before any other method.
func New(d Deps) *Runner {
	rn := &Runner{
		Deps: d, quotas: newQuotas(d.Config.Limits), transactions: map[string]*transaction{},
		conflicts: conflictState{inOrderUntil: map[string]time.Duration{}},
	}
	rn.driver = twophase.Config{
		RetryMin: d.Config.RetryMin, RetryMax: d.Config.RetryMax, Jitter: jitter,
		InOrder: rn.inOrder, Reach: d.Clients.ReachOf, Backlog: rn.inactive.Load,
	}
	return rn
}

// jitter returns a random duration between d/2 and d.
func jitter(d time.Duration) time.Duration {
	return d/2 + rand.N(d/2+1)
}

// addLocked adds a transaction with branches at the named participants, whose payloads have the given size. The caller
// holds rn.mu and has checked that the id is unused.
func (rn *Runner) addLocked(id, submitter string, digest fsm.Digest, names []string, bytes int) *transaction {
	t := &transaction{
		runner: rn, id: id, submitter: submitter, digest: digest, begun: rn.State.Now(), participants: make([]*participants.Client, len(names)),
		decided: make(chan struct{}), completed: make(chan struct{}),
		handler: handlerState{branches: make([]branchState, len(names)), bytes: bytes},
	}
	for i, name := range names {
		t.participants[i] = rn.Clients.Get(name)
	}
	rn.transactions[id] = t
	rn.quotas.unfinished.Add(submitter, 1)
	rn.quotas.bytes.Add(submitter, bytes)
	t.countActive(1)
	return t
}

// remove undoes addLocked.
func (rn *Runner) remove(t *transaction) {
	rn.mu.Lock()
	delete(rn.transactions, t.id)
	rn.quotas.unfinished.Add(t.submitter, -1)
	rn.quotas.bytes.Add(t.submitter, -t.handler.bytes)
	rn.mu.Unlock()
	t.countActive(-1)
	if t.resumed {
		rn.resumedFinished()
	}
}

// transaction returns the unfinished transaction with the id, or nil.
func (rn *Runner) transaction(id string) *transaction {
	rn.mu.Lock()
	defer rn.mu.Unlock()
	return rn.transactionLocked(id)
}

// all returns a snapshot of the unfinished transactions, without the backlog.
func (rn *Runner) all() []*transaction {
	rn.mu.Lock()
	defer rn.mu.Unlock()
	return slices.Collect(maps.Values(rn.transactions))
}

// Acknowledged returns the record of a running transaction with the acknowledgements received so far. It returns nil
// before its Begin is applied, and for a record of the backlog.
func (rn *Runner) Acknowledged(id string) *fsm.Txn {
	rn.mu.Lock()
	t := rn.transactions[id]
	rn.mu.Unlock()
	if t == nil {
		return nil
	}

	rec, _, _ := t.state()
	return rec
}

// Wake ends the backoff of all branches at a participant and returns their number.
func (rn *Runner) Wake(participant string) (woken uint32) {
	for _, t := range rn.all() {
		if t.wake(participant) {
			woken++
		}
	}
	return woken
}

// UnlessClosed calls f, unless the leadership has ended. Close waits until f has returned.
func (rn *Runner) UnlessClosed(f func()) {
	if rn.handlers.enter() {
		defer rn.handlers.leave()
		f()
	}
}

// Close fails the waiting callers and waits for all handlers. State.Ctx must be done.
func (rn *Runner) Close() {
	rn.mu.Lock()
	rn.closed = true
	rn.mu.Unlock()
	for _, t := range rn.all() {
		t.shared.mu.Lock()
		t.fail(rpc.TxnErrorf(t.id, rpc.ReasonOutcomeUnknown, // not ABORT (P10)
			"this node lost the leadership while transaction %s was in progress; submit the same id and content again, or abort the id, to learn its outcome", t.id))
		t.shared.mu.Unlock()
	}
	rn.handlers.close()
}
