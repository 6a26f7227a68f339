package localtx

// An ordinary request can share a mutex with a transaction's handler, so it waits before a deciding read too. It must
// not suffer for that: its waits are short, and their errors never reach the application.

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx/sqltext"
)

const maxOrdinaryWait = time.Second

// OrdinaryWaits belongs to an ordinary request whose reads may wait. It is safe for concurrent use.
type OrdinaryWaits struct{ spent atomic.Int64 }

// An OrdinaryTx describes the application's transaction around a read outside a run.
type OrdinaryTx struct {
	Mode   sqltext.Mode
	IsUsed bool // it has had a statement, so it cannot begin again
}

// An OrdinaryRead is a deciding read that is about to wait.
type OrdinaryRead struct {
	request *OrdinaryWaits
	pool    *branch.Pool
	wait    branch.ReadWait
}

// Deciding returns nil unless the statement must wait. w may be nil.
func (w *OrdinaryWaits) Deciding(p *branch.Pool, read sqltext.SQL) *OrdinaryRead {
	if w == nil || decidingReadsOf(p).deciding.Load() == 0 {
		return nil
	}
	limit := maxOrdinaryWait - time.Duration(w.spent.Load())
	traits := sqltext.Analyze(p.Syntax(), read)
	if limit <= 0 || !traits.IsSinglePlainRead() {
		return nil
	}
	targets, skipped := decidingReadsOf(p).lookUp(traits.Shape())
	if targets == nil {
		return nil
	}

	r := &OrdinaryRead{request: w, pool: p, wait: newReadWait(p, read, traits, targets)}
	r.wait.Limit, r.wait.Skipped = limit, skipped
	return r
}

// Await waits on the read's connection. tx is nil in autocommit mode. Await returns only an error that tells database/sql
// to take another connection.
func (r *OrdinaryRead) Await(ctx context.Context, on branch.Querier, tx *OrdinaryTx) error {
	if deadline, ok := ctx.Deadline(); ok { // leave time for the read
		r.wait.Limit = min(r.wait.Limit, time.Until(deadline)/2)
	}

	await := r.awaitWriters
	if r.pool.Syntax() == branch.MySQLSyntax {
		await = r.awaitUnlocked
	}
	start := time.Now()
	err := await(ctx, on, tx)
	r.request.spent.Add(int64(time.Since(start)))

	switch {
	case branch.IsBadConn(err):
		return err
	case branch.IsNotSetUp(err):
		decidingReadsOf(r.pool).forgetAll()
	}
	return nil
}

// awaitWriters waits in PostgreSQL, where an error must not abort the application's transaction.
func (r *OrdinaryRead) awaitWriters(ctx context.Context, on branch.Querier, tx *OrdinaryTx) error {
	var afterSuccess, afterError string
	switch {
	case tx == nil:
	case branch.Strictest(tx.Mode.Isolation, "READ COMMITTED") != "READ COMMITTED":
		return nil
	case tx.IsUsed:
		if err := on.Exec(ctx, "SAVEPOINT concordat_wait"); err != nil {
			return err
		}
		afterSuccess = "RELEASE SAVEPOINT concordat_wait"
		afterError = "ROLLBACK TO SAVEPOINT concordat_wait; " + afterSuccess
	default:
		afterError = "ROLLBACK AND CHAIN"
	}

	undecided, err := r.wait.AwaitWriters(ctx, on)
	for _, writer := range undecided {
		decidingReadsOf(r.pool).skip(writer.Branch)
	}
	if err != nil {
		finish(ctx, on, afterError)
	} else {
		finish(ctx, on, afterSuccess)
	}
	return err
}

// awaitUnlocked waits in MariaDB or MySQL, where only a rollback releases the test's locks.
func (r *OrdinaryRead) awaitUnlocked(ctx context.Context, on branch.Querier, tx *OrdinaryTx) error {
	// Unlike START TRANSACTION, this fails in a transaction of which the library knows nothing, and does not commit it.
	isLocked := func() (bool, error) { return r.wait.IsLocked(ctx, on, "SET TRANSACTION READ ONLY", "ROLLBACK") }

	var locked bool
	var err error
	switch {
	case tx == nil:
		locked, err = isLocked()
	case !tx.IsUsed:
		locked, err = r.wait.IsLocked(ctx, on, "", "ROLLBACK AND CHAIN")
	}
	if err != nil || !locked {
		return err
	}
	if tx != nil {
		finish(ctx, on, "ROLLBACK")
		defer finish(ctx, on, beginAgain(tx.Mode)...)
	}

	undecided, gaveUp, err := r.wait.AwaitUnlocked(ctx, r.pool, on, isLocked)
	if err != nil {
		return err
	}
	reads := decidingReadsOf(r.pool)
	reads.skipOnly(undecided)
	if gaveUp {
		for _, name := range undecided {
			reads.skip(name)
		}
	}
	return nil
}

// beginAgain returns the SQL with which the driver for MariaDB and MySQL begins a transaction.
func beginAgain(mode sqltext.Mode) (statements []string) {
	if mode.Isolation != "" {
		statements = []string{"SET TRANSACTION ISOLATION LEVEL " + mode.Isolation}
	}
	if mode.ReadOnly {
		return append(statements, "START TRANSACTION READ ONLY")
	}
	return append(statements, "START TRANSACTION")
}

// finish restores the application's transaction, even if ctx has ended. These statements fail only with their
// connection, which the read then reports.
func finish(ctx context.Context, on branch.Querier, statements ...string) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), branch.StepTimeout)
	defer cancel()
	for _, statement := range statements {
		if statement != "" {
			_ = on.Exec(ctx, statement)
		}
	}
}
