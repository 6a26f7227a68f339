package concordatpgx

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx/sqltext"
	"github.com/concordat-tx/concordat/sdk/go/internal/request"
)

// Inside a run, nothing may commit before the cluster has decided, so the application's pgx transactions are emulated
// with savepoints (see package localtx). Outside a run, they are real pgx transactions, wrapped only to reject
// statements whose context belongs to a run.

// tx implements pgx.Tx for the application. Like a pgx transaction, it is not safe for concurrent use.
type tx struct {
	db                // routes the statements; db.tx is the real transaction outside a run, and nil inside one
	nested     string // the savepoint name if this is a nested transaction inside a run
	savepoints *int   // a counter for savepoint names, shared with the outermost transaction
	release    func() // frees the connection of the outermost transaction
}

// begin begins a transaction in a run.
func (d *db) begin(ctx context.Context, r *request.Request, mode sqltext.Mode) (pgx.Tx, error) {
	if d.savepoint != nil {
		return nil, errors.New("concordat: the connection is already in a transaction [unsupported-driver-feature]")
	}

	// A handle stands for one connection as the application sees it. A transaction on the pool gets a new one.
	handle := cmp.Or(d.handle, &localtx.Handle{Checkout: localtx.NextCheckout()})
	savepoint, err := r.Branches.Begin(ctx, localtx.Source{Pool: d.pool, Handle: handle}, mode)
	if err != nil {
		return nil, err
	}

	inner := db{pool: d.pool, pinned: true, request: r, handle: handle, savepoint: savepoint, prepared: map[string]string{}}
	t := &tx{db: inner, savepoints: new(int), release: handle.Release}
	if d.pinned {
		// The application acquired this connection explicitly. Statements sent directly on it join the transaction, and
		// ending the transaction does not release the connection.
		d.savepoint = savepoint
		t.release = func() { d.savepoint = nil }
	}
	return t, nil
}

// Begin begins a nested transaction, which is a savepoint, as it is in pgx.
func (t *tx) Begin(ctx context.Context) (pgx.Tx, error) {
	r, err := t.route(ctx)
	if err != nil {
		return nil, err
	}
	if r == nil {
		t.isFresh = false
		return t.guard(t.tx.Begin(ctx))
	}

	*t.savepoints++
	name := fmt.Sprint("sp_", *t.savepoints)
	if _, err := t.Exec(ctx, "SAVEPOINT "+name); err != nil {
		return nil, err
	}
	return &tx{db: t.db, nested: name, savepoints: t.savepoints}, nil
}

func (t *tx) Commit(ctx context.Context) error {
	if t.tx != nil {
		return t.tx.Commit(ctx)
	}
	return t.end(ctx, true)
}

func (t *tx) Rollback(ctx context.Context) error {
	if t.tx != nil {
		return t.tx.Rollback(ctx)
	}
	return t.end(ctx, false)
}

// end commits or rolls back a transaction inside a run.
func (t *tx) end(ctx context.Context, commit bool) (err error) {
	switch {
	case t.closed:
		return pgx.ErrTxClosed
	case t.nested == "":
		// Release the connection first. End wakes up any waiting statements, and they must see that the connection is
		// free.
		t.release()
		err = translate(t.savepoint.End(commit))
	case commit:
		_, err = t.Exec(ctx, "RELEASE SAVEPOINT "+t.nested)
	default:
		_, err = t.Exec(ctx, "ROLLBACK TO SAVEPOINT "+t.nested)
	}
	t.closed = true
	return err
}

// Prepare prepares a statement. Inside a run, it also remembers the SQL, because the application may execute the
// statement by name, and the library needs the text to tell what the statement does.
func (t *tx) Prepare(ctx context.Context, name, sql string) (description *pgconn.StatementDescription, err error) {
	if t.tx != nil {
		return t.tx.Prepare(ctx, name, sql)
	}

	err = t.do(ctx, t.request, nil, func(s *localtx.Statement, conn *pgx.Conn) (err error) {
		if description, err = conn.Prepare(s.Ctx, name, sql); err == nil {
			t.prepared[name] = sql
		}
		return err
	})
	return description, err
}

func (t *tx) LargeObjects() pgx.LargeObjects {
	// A pgx.LargeObjects can only come from a real pgx transaction, and this method cannot return an error.
	if t.tx == nil {
		panic("concordat: LargeObjects does not work in a run; use lo_from_bytea, lo_get and lo_put [unsupported-driver-feature]")
	}
	t.isFresh = false
	return t.tx.LargeObjects()
}

// Conn returns the underlying connection, or nil once the transaction or request has ended. Statements sent directly on
// this connection bypass the library. Inside a run, the effect of a statement such as SET LOCAL would therefore leak
// into the request's later local transactions. Use Conn only in the last transaction that the request commits.
func (t *tx) Conn() (conn *pgx.Conn) {
	if t.tx != nil {
		t.isFresh = false
		return t.tx.Conn()
	}

	_ = t.do(context.Background(), t.request, localtx.Raw, func(_ *localtx.Statement, c *pgx.Conn) error { conn = c; return nil })
	return conn
}
