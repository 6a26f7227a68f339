package mysql

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
)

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

// conn wraps a connection of the driver, so that every statement and every error passes through its guard.
type conn struct {
	driverConn
	guard     guard
	oneUse    bool
	session   uint64            // CONNECTION_ID()
	instance  string            // see myschema.Server.SQLIdentify
	target    *sqlbranch.Target // nil if the connection may stay on its instance in any case
	workRoles string            // see server.workRoles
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

// statement checks query, calls f to execute it, and records the error.
func statement[T any](c *conn, query string, f func() (T, error)) (result T, err error) {
	if c.outdated() {
		return result, c.guard.record(driver.ErrBadConn)
	}
	if err = c.guard.admit(query); err == nil {
		defer c.guard.begin()()
		result, err = f()
	}
	return result, c.guard.record(err)
}

// outdated reports whether the cluster has switched away from c's instance (F2).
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
	return c.guard.record(c.driverConn.CheckNamedValue(v))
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

// withArguments checks the number of arguments, and then executes s through statement.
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
	return &rows{r.(driverRows), c, c.guard.begin()}, nil
}

func (r *rows) Next(dest []driver.Value) error { return r.c.guard.record(r.driverRows.Next(dest)) }
func (r *rows) NextResultSet() error           { return r.c.guard.record(r.driverRows.NextResultSet()) }

// Close reads the rest of the response.
func (r *rows) Close() error {
	defer r.end()
	return r.c.guard.record(r.driverRows.Close())
}
