package mysql

import (
	"database/sql/driver"
	"fmt"
	"io"
	"sync"
	"sync/atomic"

	"github.com/concordat-tx/concordat/participant/internal/abort"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// guard watches the statements of a Work on one connection. A Work may ignore an error, and the server would then prepare
// the branch without that statement. So the guard records the first error, and refuses all further statements (I4).
type guard struct {
	unfinished atomic.Int32 // statements that are running, and rows that are open; they may yet fail

	mu     sync.Mutex               // guards the fields below
	check  func(query string) error // nil unless a Work is running
	failed error
}

// startWork applies check to all statements until endWork.
func (g *guard) startWork(check func(query string) error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.check = check
}

// endWork stops checking statements and returns the first error since startWork.
func (g *guard) endWork() error {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.check = nil
	if g.failed == nil && g.isBusy() {
		return abort.Errorf(pb.Reason_APPLICATION, "the Work function did not close its sql.Rows, or returned while a statement was running")
	}
	return g.failed
}

// isBusy reports whether a statement is running, or its rows are open.
func (g *guard) isBusy() bool { return g.unfinished.Load() > 0 }

var errOpenRows = abort.Errorf(pb.Reason_APPLICATION, "a statement began while sql.Rows were open: close them first")

// admit returns an error if a Work may not run query now.
func (g *guard) admit(query string) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	switch {
	case g.check == nil:
		return nil
	case g.failed != nil: // after a deadlock there may be no transaction left, and the statement would commit by itself
		return fmt.Errorf("not executed, because an earlier statement failed: %w", g.failed)
	case g.isBusy(): // the driver would fail, and database/sql would then wait for the rows
		return errOpenRows
	}
	return g.check(query)
}

// begin counts a statement or its rows as unfinished until the first call of end.
func (g *guard) begin() (end func()) {
	g.unfinished.Add(1)
	return sync.OnceFunc(func() { g.unfinished.Add(-1) })
}

// record returns err, and keeps it if it is the first failure of a Work.
func (g *guard) record(err error) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	// The driver returns both values unwrapped: EOF ends rows, and ErrSkip asks for a prepared statement.
	if g.check != nil && g.failed == nil && err != io.EOF && err != driver.ErrSkip {
		g.failed = err
	}
	return err
}
