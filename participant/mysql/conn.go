package mysql

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// connector wraps the driver's connections in conn. They start in the journal's role.
type connector struct {
	driver.Connector
	m         *manager
	oneUse    bool   // the connections are for branches, and the pool closes each after its first use
	isolation string // the level of the sessions, unless they are for branches
	// anyInstance lets the connections reach another server than the manager's target.
	anyInstance bool
}

func (k *connector) Connect(ctx context.Context) (driver.Conn, error) {
	plain, err := k.Connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	full, ok := plain.(driverConn)
	if !ok {
		return nil, errors.Join(fmt.Errorf("the driver's connection %T lacks a required interface", plain), plain.Close())
	}
	c := &conn{driverConn: full, oneUse: k.oneUse}
	if err := k.setUp(ctx, c); err != nil {
		return nil, errors.Join(err, plain.Close())
	}
	return c, nil
}

func (k *connector) setUp(ctx context.Context, c *conn) error {
	server := k.m.server
	statements := []string{"SET ROLE " + server.Role()}
	if k.oneUse {
		current, err := c.queryText(ctx, "SELECT COALESCE(CURRENT_ROLE(), 'NONE')")
		if err != nil {
			return err
		}
		c.workRoles = server.workRoles(current)
	} else {
		statements = append(statements, "USE "+myschema.Quote(server.Journal()), "SET SESSION TRANSACTION ISOLATION LEVEL "+k.isolation)
	}
	for _, statement := range statements {
		if _, err := c.ExecContext(ctx, statement, nil); isDenied(err) {
			return fmt.Errorf("%w and --agent-user %s (%w)", schema.ErrNotSetUp, server.User.Name, err)
		} else if err != nil {
			return err
		}
	}

	identify := k.m.identify
	if k.oneUse {
		identify = k.m.identifyByLock
	}
	if err := identify(ctx, c); err != nil || k.anyInstance {
		return err
	}
	return k.m.checkNewConnection(ctx, c)
}

// driverConn lists the interfaces that the driver's connections implement.
type driverConn interface {
	driver.Conn
	driver.ConnBeginTx
	driver.ExecerContext
	driver.QueryerContext
	driver.ConnPrepareContext
	driver.Pinger
	driver.SessionResetter
	driver.Validator
	driver.NamedValueChecker
}

// conn checks every statement of a Work. It records the first error, even if the Work ignores it, and then refuses
// all further statements (I4).
type conn struct {
	driverConn
	oneUse     bool
	session    uint64            // CONNECTION_ID()
	instance   string            // see myschema.Server.SQLIdentify
	target     *sqlbranch.Target // nil if the connection may stay on its instance in any case
	workRoles  string            // see server.workRoles
	unfinished atomic.Int32      // statements that are running, and rows that are open; they may yet fail

	mu     sync.Mutex               // guards the fields below
	check  func(query string) error // nil unless a Work is running
	failed error
}

// queryText returns the first value that query selects.
func (c *conn) queryText(ctx context.Context, query string) (string, error) {
	rows, err := c.QueryContext(ctx, query, nil)
	if err != nil {
		return "", err
	}
	defer rows.Close()
	row := make([]driver.Value, 1)
	err = rows.Next(row)
	return fmt.Sprintf("%s", row[0]), err
}

// startWork applies check to all statements until endWork.
func (c *conn) startWork(check func(query string) error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.check = check
}

// endWork stops checking statements and returns the first error since startWork.
func (c *conn) endWork() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.check = nil
	if c.failed == nil && c.unfinished.Load() > 0 {
		return resource.Abort(pb.Reason_APPLICATION, "the Work function did not close its sql.Rows, or returned while a statement was running")
	}
	return c.failed
}

var errNestedBegin = resource.Abort(pb.Reason_UNSUPPORTED, "the connection is already in a transaction: do not call BeginTx")

// BeginTx is rejected in a branch, with a clearer error than the server gives.
func (c *conn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	if c.oneUse {
		return nil, errNestedBegin
	}
	if _, err := c.driverConn.BeginTx(ctx, options); err != nil {
		return nil, err
	}
	return transaction{ctx, c.driverConn}, nil
}

// rollbackTimeout is how long a ROLLBACK may take before its connection is closed, which has the same effect.
const rollbackTimeout = time.Second

// transaction replaces the driver's, whose Commit and Rollback have no time limit. They would keep their connection for
// as long as the server is silent, or waits for a semisynchronous replica that has become the primary.
type transaction struct {
	ctx  context.Context // of BeginTx
	conn driverConn
}

func (t transaction) Commit() error { return t.end(t.ctx, "COMMIT") }

func (t transaction) Rollback() error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(t.ctx), rollbackTimeout)
	defer cancel()
	return t.end(ctx, "ROLLBACK")
}

// end closes the connection after an error, because the transaction may still be open.
func (t transaction) end(ctx context.Context, statement string) error {
	_, err := t.conn.ExecContext(ctx, statement, nil)
	if err != nil {
		_ = t.conn.Close()
	}
	return err
}

var errOpenRows = resource.Abort(pb.Reason_APPLICATION, "a statement began while sql.Rows were open: close them first")

// admit returns an error if a Work may not run query now.
func (c *conn) admit(query string) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.check == nil:
		return nil
	case c.failed != nil: // after a deadlock there may be no transaction left, and the statement would commit by itself
		return fmt.Errorf("not executed, because an earlier statement failed: %w", c.failed)
	case c.unfinished.Load() > 0: // the driver would fail, and database/sql would then wait for the rows
		return errOpenRows
	}
	return c.check(query)
}

// begin counts a statement or its rows as unfinished until the first call of end.
func (c *conn) begin() (end func()) {
	c.unfinished.Add(1)
	return sync.OnceFunc(func() { c.unfinished.Add(-1) })
}

// record returns err, and keeps it if it is the first failure of a Work.
func (c *conn) record(err error) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	// The driver returns both values unwrapped: EOF ends rows, and ErrSkip asks for a prepared statement.
	if c.check != nil && c.failed == nil && err != io.EOF && err != driver.ErrSkip {
		c.failed = err
	}
	return err
}

// statement checks query, calls f to execute it, and records the error.
func statement[T any](c *conn, query string, f func() (T, error)) (result T, err error) {
	if c.outdated() {
		return result, c.record(driver.ErrBadConn)
	}
	if err = c.admit(query); err == nil {
		defer c.begin()()
		result, err = f()
	}
	return result, c.record(err)
}

// outdated reports whether the cluster has turned to another instance than that of c (F2).
func (c *conn) outdated() bool { return c.target != nil && c.target.Check(c.instance) != nil }

// IsValid reports whether the pool may reuse the connection.
func (c *conn) IsValid() bool { return !c.oneUse && !c.outdated() && c.driverConn.IsValid() }

// ResetSession is called before the pool reuses the connection.
func (c *conn) ResetSession(ctx context.Context) error {
	if c.outdated() {
		return driver.ErrBadConn
	}
	return c.driverConn.ResetSession(ctx)
}

// CheckNamedValue converts an argument. If that fails, so does its statement.
func (c *conn) CheckNamedValue(v *driver.NamedValue) error {
	return c.record(c.driverConn.CheckNamedValue(v))
}

func (c *conn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	return statement(c, query, func() (driver.Result, error) { return c.driverConn.ExecContext(ctx, query, args) })
}

func (c *conn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	return statement(c, query, func() (driver.Rows, error) { return c.rows(c.driverConn.QueryContext(ctx, query, args)) })
}

func (c *conn) PrepareContext(ctx context.Context, query string) (driver.Stmt, error) {
	s, err := statement(c, query, func() (driver.Stmt, error) { return c.driverConn.PrepareContext(ctx, query) })
	if err != nil {
		return nil, err
	}
	return &stmt{s, c, query}, nil
}

// stmt is a prepared statement of a conn.
type stmt struct {
	driver.Stmt
	c     *conn
	query string
}

var errArguments = errors.New("wrong number of arguments")

// NumInput keeps database/sql from counting the arguments, because conn would not see its error.
func (s *stmt) NumInput() int { return -1 }

// withArguments is statement for s. It first checks the number of arguments.
func withArguments[T any](s *stmt, args []driver.NamedValue, f func() (T, error)) (T, error) {
	return statement(s.c, s.query, func() (none T, _ error) {
		if want := s.Stmt.NumInput(); len(args) != want {
			return none, fmt.Errorf("%w: expected %d arguments, got %d", errArguments, want, len(args))
		}
		return f()
	})
}

func (s *stmt) ExecContext(ctx context.Context, args []driver.NamedValue) (driver.Result, error) {
	return withArguments(s, args, func() (driver.Result, error) { return s.Stmt.(driver.StmtExecContext).ExecContext(ctx, args) })
}

func (s *stmt) QueryContext(ctx context.Context, args []driver.NamedValue) (driver.Rows, error) {
	return withArguments(s, args, func() (driver.Rows, error) { return s.c.rows(s.Stmt.(driver.StmtQueryContext).QueryContext(ctx, args)) })
}

// driverRows lists the interfaces that the driver's rows implement.
type driverRows interface {
	driver.RowsNextResultSet
	driver.RowsColumnTypeDatabaseTypeName
	driver.RowsColumnTypeNullable
	driver.RowsColumnTypePrecisionScale
	driver.RowsColumnTypeScanType
}

// rows records the errors that follow the first row or result set, as when a procedure fails after a SELECT.
type rows struct {
	driverRows
	c   *conn
	end func()
}

func (c *conn) rows(r driver.Rows, err error) (driver.Rows, error) {
	if err != nil {
		return nil, err
	}
	return &rows{r.(driverRows), c, c.begin()}, nil
}

func (r *rows) Next(dest []driver.Value) error { return r.c.record(r.driverRows.Next(dest)) }
func (r *rows) NextResultSet() error           { return r.c.record(r.driverRows.NextResultSet()) }

// Close reads the rest of the response.
func (r *rows) Close() error {
	defer r.end()
	return r.c.record(r.driverRows.Close())
}
