package mysql

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/sqlbranch"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// connector wraps the driver's connections in conn.
type connector struct {
	driver.Connector
	instances *sqlbranch.Instances
	oneUse    bool // the pool closes a connection after its first use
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
	if !k.oneUse {
		_, err = c.ExecContext(ctx, "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED", nil)
	}
	if err == nil {
		c.session, err = c.identify(ctx, k.instances)
	}
	if err != nil {
		return nil, errors.Join(err, plain.Close())
	}
	return c, nil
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

// conn checks every statement of a Work and records the first error, even if the Work ignores it (I4).
type conn struct {
	driverConn
	oneUse  bool
	session uint64 // CONNECTION_ID()

	mu       sync.Mutex               // guards the fields below
	check    func(query string) error // nil unless a Work is running
	failed   error
	openRows int
}

// startWork applies check to all statements until endWork.
func (c *conn) startWork(check func(query string) error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.check, c.failed = check, nil
}

// endWork stops checking statements and returns the first error since startWork.
func (c *conn) endWork() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.check = nil
	if c.failed == nil && c.openRows > 0 {
		return participant.Abort(pb.Reason_APPLICATION, "the Work function did not close its sql.Rows")
	}
	return c.failed
}

func (c *conn) hasOpenRows() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.openRows > 0
}

var errNestedBegin = participant.Abort(pb.Reason_UNSUPPORTED, "the connection is already in a transaction: do not call BeginTx")

// BeginTx is rejected for application code: in a local transaction it would commit the earlier statements.
func (c *conn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	if c.oneUse {
		return nil, errNestedBegin
	}
	return c.driverConn.BeginTx(ctx, options)
}

// statement checks query, calls f to execute it, and records the error.
func statement[T any](c *conn, query string, f func() (T, error)) (result T, err error) {
	c.mu.Lock()
	check := c.check
	c.mu.Unlock()
	if check != nil {
		err = check(query)
	}
	if err == nil {
		result, err = f()
	}
	c.recordError(err)
	return result, err
}

func (c *conn) recordError(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	// ErrSkip only makes database/sql fall back to a prepared statement.
	if c.check != nil && err != nil && c.failed == nil && !errors.Is(err, driver.ErrSkip) {
		c.failed = err
	}
}

// IsValid reports whether the pool may reuse the connection.
func (c *conn) IsValid() bool { return !c.oneUse && c.driverConn.IsValid() }

// canInterpolate reports whether the driver may inline the arguments. It replaces every question mark, so query
// must have no string, quoted name or comment that could contain one.
func canInterpolate(query string, args []driver.NamedValue) bool {
	return len(args) == 0 || !strings.ContainsAny(query, "'\"`#/\\") && !strings.Contains(query, "--")
}

func (c *conn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	if !canInterpolate(query, args) {
		return nil, driver.ErrSkip
	}
	return statement(c, query, func() (driver.Result, error) { return c.driverConn.ExecContext(ctx, query, args) })
}

func (c *conn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	if !canInterpolate(query, args) {
		return nil, driver.ErrSkip
	}
	return c.rows(statement(c, query, func() (driver.Rows, error) { return c.driverConn.QueryContext(ctx, query, args) }))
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

func (s *stmt) ExecContext(ctx context.Context, args []driver.NamedValue) (driver.Result, error) {
	return statement(s.c, s.query, func() (driver.Result, error) { return s.Stmt.(driver.StmtExecContext).ExecContext(ctx, args) })
}

func (s *stmt) QueryContext(ctx context.Context, args []driver.NamedValue) (driver.Rows, error) {
	return s.c.rows(statement(s.c, s.query, func() (driver.Rows, error) { return s.Stmt.(driver.StmtQueryContext).QueryContext(ctx, args) }))
}

func (s *stmt) CheckNamedValue(v *driver.NamedValue) error {
	return s.Stmt.(driver.NamedValueChecker).CheckNamedValue(v)
}

// driverRows lists the interfaces that the driver's rows implement.
type driverRows interface {
	driver.Rows
	driver.RowsNextResultSet
	driver.RowsColumnTypeDatabaseTypeName
	driver.RowsColumnTypeNullable
	driver.RowsColumnTypePrecisionScale
	driver.RowsColumnTypeScanType
}

// rows records errors during iteration, such as a lock timeout between two rows.
type rows struct {
	driverRows
	c     *conn
	close func() // decrements openRows once
}

func (c *conn) rows(r driver.Rows, err error) (driver.Rows, error) {
	full, ok := r.(driverRows)
	if err != nil || !ok {
		return r, err
	}
	count := func(n int) {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.openRows += n
	}
	count(1)
	return &rows{full, c, sync.OnceFunc(func() { count(-1) })}, nil
}

func (r *rows) Close() error {
	r.close()
	return r.driverRows.Close()
}

func (r *rows) Next(dest []driver.Value) error {
	err := r.driverRows.Next(dest)
	if !errors.Is(err, io.EOF) {
		r.c.recordError(err)
	}
	return err
}
