package request

import (
	"cmp"
	"context"
	"log"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/hold"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx/sqltext"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// A request begins a branch the first time that it uses a wrapped pool, and sends all later statements for that pool to
// the same branch. When the request ends, its branches are prepared or rolled back in parallel. If the service keeps
// its branches open between calls, they belong to the hold, and the request only borrows them.

// Branches contains a request's database transactions, one branch per pool. The exported methods are safe for
// concurrent use.
//
// An unexported method that accesses bs.list or bs.hold requires the request lock. This is the lock that Turns.InTurn
// acquires to make the request's statements run one at a time.
type Branches struct {
	scope     *localtx.Scope
	effects   *Effects // the request's record of calls, callbacks and receipts
	test      bool     // test mode: the branches are ordinary transactions
	inService bool     // the request is a service's handler, not the caller's function

	// These fields are guarded by the request lock.
	list []*localtx.Branch
	hold *hold.Hold // the hold that the request is using, or nil

	mu          sync.Mutex
	isolation   string // the level declared by the route or transaction function
	independent bool   // Independent has been called
	usedPool    bool   // the request has asked at least one pool for a branch
	usedSeveral bool   // the request has asked more than one pool for a branch
}

func newBranches(scope *branch.Scope, turns *localtx.Turns, effects *Effects, config Config) *Branches {
	bs := &Branches{effects: effects, test: config.Test, inService: config.inService(), isolation: config.Isolation}
	bs.scope = &localtx.Scope{Scope: scope, Turns: turns, Effects: effects, Isolation: bs.declaredIsolation, Branch: bs.get}
	return bs
}

// Begin begins a local transaction.
func (bs *Branches) Begin(ctx context.Context, from localtx.Source, mode sqltext.Mode) (*localtx.Tx, error) {
	return bs.scope.Begin(ctx, from, mode)
}

// Do executes the application's statements in the request's branch; see localtx.Scope.Do. If ctx belongs to a different
// request, the application has shared a connection between requests. The statements would commit with the wrong
// transaction, so Do does not execute them, and fails the request that ctx belongs to.
func (bs *Branches) Do(ctx context.Context, from localtx.Source, batch []sqltext.SQL, send func(*localtx.Statement) error) error {
	if other := From(ctx); other != nil && other.Branches != bs {
		return other.Failures.Fail(wire.RollbackOnly("connection-shared", "a statement in this request used a connection or database "+
			"transaction that belongs to another request or run; take it from the pool inside the handler or the "+
			"transaction function", nil))
	}
	return bs.scope.Do(ctx, from, batch, send)
}

// get returns the request's branch in p, ready for the next statement. On the first use of p, it begins a branch or
// borrows one from the hold. It implements localtx.Scope.Branch.
func (bs *Branches) get(ctx context.Context, p *branch.Pool, first branch.FirstUse) (b *localtx.Branch, err error) {
	if b := bs.find(p); b != nil {
		return b, b.MakeIdle()
	}

	// Waiting for a connection can deadlock if the run already holds locks or other connections, because the requests
	// that are using the pool may themselves be waiting for this run. MayBlockOthers puts a time limit on the wait. Set
	// it if the request runs in a service, already has a branch, or has made a call (Summary.Exposed).
	options := branch.Options{Test: bs.test, First: first, MayBlockOthers: bs.inService || len(bs.list) > 0 || bs.effects.Summary().Exposed}
	bs.mu.Lock()
	bs.usedPool = true
	options.Independent = bs.independent
	options.Declared = bs.isolation
	bs.usedSeveral = len(bs.list) > 0
	bs.mu.Unlock()

	if bs.hold != nil {
		b, err = bs.hold.Borrow(ctx, bs.scope, p, options)
	} else {
		b, err = localtx.BeginBranch(ctx, bs.scope, p, options)
	}
	if b != nil {
		bs.list = append(bs.list, b)
	}
	return b, err
}

func (bs *Branches) find(p *branch.Pool) *localtx.Branch {
	for _, b := range bs.list {
		if b.Pool.SameAs(p) {
			return b
		}
	}
	return nil
}

// isEmpty reports whether neither this request nor an earlier call in its hold has begun a branch.
func (bs *Branches) isEmpty() bool {
	return len(bs.list) == 0 && (bs.hold == nil || !bs.hold.HasBranches())
}

// HasConnection reports whether the request holds a connection from p.
func (bs *Branches) HasConnection(ctx context.Context, p *branch.Pool) (has bool) {
	_ = bs.scope.Turns.InTurn(ctx, func() error {
		has = bs.find(p) != nil || bs.hold != nil && bs.hold.HasBranchIn(p)
		return nil
	})
	return has
}

// HasManySubtransactions reports whether a branch has created enough subtransactions to slow down other sessions.
func (bs *Branches) HasManySubtransactions() bool { return bs.scope.ManySubtransactions.Load() }

// WarnOfSubtransactions logs a warning about too many subtransactions. The who argument names the route or transaction.
func WarnOfSubtransactions(who string) {
	log.Printf("concordat: %s wrote data in so many local transactions, savepoints or single statements that PostgreSQL no "+
		"longer caches their subtransactions. Until it ends, snapshots in other sessions are slower, especially on "+
		"standbys: put one local transaction around the loop, with no savepoints in it, or write in a batch; see "+
		"docs/operate/databases.md#subtransactions. This is logged once [many-subtransactions]", who)
}

func (bs *Branches) hasUsedPool() bool {
	bs.mu.Lock()
	defer bs.mu.Unlock()
	return bs.usedPool
}

func (bs *Branches) hasUsedSeveralPools() bool {
	bs.mu.Lock()
	defer bs.mu.Unlock()
	return bs.usedSeveral
}

// Independent allows the request's branches to share a database with other branches of the run.
func (bs *Branches) Independent() error {
	if bs.scope.Serializable {
		return bs.scope.Failures.Fail(independentInSerializable())
	}

	return bs.scope.Turns.IfActive(func() error {
		bs.mu.Lock()
		defer bs.mu.Unlock()

		if bs.usedPool && !bs.independent {
			return wire.Errorf("wrong-context", "concordat: the request has already used a database; call Independent before the first statement")
		}
		bs.independent = true
		return nil
	})
}

func (bs *Branches) declaredIsolation() string {
	bs.mu.Lock()
	defer bs.mu.Unlock()
	return bs.isolation
}

// RaiseIsolation sets the minimum isolation level for all of the request's branches. An empty level has no effect.
func (bs *Branches) RaiseIsolation(level string) error {
	if level == "" {
		return nil
	}

	return bs.scope.Turns.InTurn(bs.scope.Ctx, func() error {
		for _, b := range bs.list {
			b.CompleteStatement()
			if err := b.RequireIsolation(level); err != nil {
				return err
			}
		}

		bs.mu.Lock()
		bs.isolation = branch.Strictest(bs.isolation, level)
		bs.mu.Unlock()
		return bs.scope.Turns.Err()
	})
}

// endWork ends the application's use of the branches, and returns a failure if any of them cannot be prepared.
func (bs *Branches) endWork() (lost *wire.Failure) {
	for _, b := range bs.list {
		b.EndWork()
		lost = cmp.Or(lost, b.Call.Lost)
	}
	return lost
}

// prepare prepares all branches in parallel, and records their receipts.
func (bs *Branches) prepare() error {
	return bs.each(max(bs.scope.Remaining(), branch.StepTimeout), func(b *localtx.Branch, ctx context.Context) error {
		err := b.Prepare(ctx)
		bs.effects.addOwnBranch(b.Branch)

		// If the prepare failed, roll back this branch without waiting for the others. Suppose that branch A of a
		// serializable run fails while branch B is still preparing. B may be waiting for a concurrent run that is
		// itself waiting for A, so keeping A open until B finishes would cause a deadlock.
		if err != nil && bs.scope.Serializable {
			b.Rollback(ctx)
		}

		// A service no longer needs the connection, but a caller keeps it if it commits the branch later. If the caller
		// released it, the pool could be exhausted by requests that are waiting for this branch's locks, leaving no
		// connection for the commit.
		if err == nil && (bs.inService || !b.MaySettle()) {
			b.Release()
		}
		return err
	})
}

// commitOnePhase commits the only branch.
func (bs *Branches) commitOnePhase() error {
	return bs.each(max(bs.scope.Remaining(), branch.StepTimeout), func(b *localtx.Branch, ctx context.Context) error {
		err := b.CommitOnePhase(ctx)
		if b.HasFailedToCommit() {
			b.Rollback(ctx)
		}
		bs.effects.addOwnBranch(b.Branch)
		return err
	})
}

// rollback undoes the request's work. In a hold, the work of earlier calls is kept unless the run has failed.
func (bs *Branches) rollback() {
	if bs.hold == nil {
		_ = bs.each(branch.StepTimeout, func(b *localtx.Branch, ctx context.Context) error { b.Rollback(ctx); return nil })
		return
	}
	defer bs.leaveHold()

	if bs.scope.Failures.RunHasFailed() {
		bs.hold.UndoAll()
	} else if !bs.hold.UndoCall() {
		_ = bs.scope.Failures.Fail(branch.LostHold(nil))
	}
}

// leaveHold returns the borrowed branches to the hold, and unlocks the hold for the next call.
func (bs *Branches) leaveHold() {
	bs.hold.Leave()
	bs.hold = nil
	bs.list = nil
}

// branchToPoll selects the branch that a service polls to learn the run's outcome. The service needs the outcome to
// choose between its AfterCommit and AfterRollback callbacks.
//
// Only a prepared branch can be polled. A read-only branch may be on a replica, which cannot prepare transactions, so
// branchToPoll prefers a branch that has written data.
func (bs *Branches) branchToPoll() *localtx.Branch {
	for _, b := range bs.list {
		if b.Call.Writes.Wrote {
			return b
		}
	}
	return bs.list[0]
}

// each calls f in parallel for the branches that are not done, and returns the first error.
func (bs *Branches) each(timeout time.Duration, f func(*localtx.Branch, context.Context) error) error {
	var open []*localtx.Branch
	for _, b := range bs.list {
		if !b.IsDone() {
			open = append(open, b)
		}
	}
	if len(open) == 0 {
		return nil
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(bs.scope.Ctx), timeout)
	defer cancel()

	errs := make([]error, len(open))
	var group sync.WaitGroup
	for i := 1; i < len(open); i++ {
		group.Go(func() {
			errs[i] = f(open[i], ctx)
		})
	}
	errs[0] = f(open[0], ctx)
	group.Wait()
	return cmp.Or(errs...)
}
