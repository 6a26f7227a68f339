package localtx

import (
	"context"
	"database/sql"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
)

// mariaDB is a connection that begins a branch, and returns endCall from the routine end_call.
type mariaDB struct {
	branch.Conn
	endCall error
}

func (c mariaDB) Exec(_ context.Context, text string, _ ...any) error {
	if strings.Contains(text, "end_call()") {
		return c.endCall
	}
	return nil
}

func (mariaDB) Query(_ context.Context, text string, _ ...any) ([]branch.Row, error) {
	if strings.Contains(text, "begin_branch") {
		return []branch.Row{{"bank=id:run00001:owner:1:0123456789ab"}}, nil
	}
	return []branch.Row{{"11.8.0-MariaDB"}}, nil
}

func (mariaDB) Release(bool) {}

// beginBranch returns a branch on conn that belongs to scope.
func beginBranch(t *testing.T, scope *Scope, conn branch.Conn) *Branch {
	scope.Run = "id:run00001"
	scope.Remaining = func() time.Duration { return time.Hour }
	pool := &branch.Pool{KnownDriver: true, Connect: func(context.Context) (branch.Conn, error) { return conn, nil }}
	begun, err := branch.Begin(scope.Ctx, scope.Scope, pool, branch.Options{Savepoints: func(*branch.Dialect) []string { return nil }})
	if err != nil {
		t.Fatal(err)
	}

	b := &Branch{Branch: begun}
	b.PassTo(scope)
	return b
}

// The next call, which may be for another tenant, would inherit the user variables.
func TestCallThatCannotRestoreItsVariablesFailsTheRun(t *testing.T) {
	for _, want := range []error{nil, errors.New("the routine has failed")} {
		scope := newScope()
		_, err := beginBranch(t, scope, mariaDB{endCall: want}).EndCall()
		if failure := scope.Failures.Failure(); !errors.Is(err, want) || (failure == nil) != (want == nil) {
			t.Errorf("got the error %v and the failure %v, want %v", err, failure, want)
		}
	}
}

// Rolling back a call ends its local transactions, although their driver still takes them for open.
func TestTransactionEndsWithTheRollbackOfItsCall(t *testing.T) {
	scope := newScope()
	b := beginBranch(t, scope, mariaDB{})
	b.Depth = 1
	scope.Branch = func(context.Context, *branch.Pool, branch.FirstUse) (*Branch, error) { return b, nil }
	tx := &Tx{scope: scope, branch: b, ended: make(chan struct{})}
	b.open = append(b.open, tx)
	if err := b.RollbackCall(scope.Ctx); err != nil {
		t.Fatal(err)
	}

	err := scope.Do(scope.Ctx, Source{Tx: tx}, Copy, func(*Statement) error { return errors.New("it was sent") })
	if !errors.Is(err, sql.ErrTxDone) {
		t.Errorf("a statement got the error %v", err)
	}
	if err := tx.End(true); !errors.Is(err, sql.ErrTxDone) {
		t.Errorf("the commit got the error %v", err)
	}
}
