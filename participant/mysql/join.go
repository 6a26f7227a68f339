package mysql

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"encoding/gob"
	"errors"
	"io"
	"net"
	"time"

	"github.com/go-sql-driver/mysql"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/sqlbranch"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// An endpoint runs an operation in another endpoint's session through a database/sql driver that sends each
// statement to the owner. The MySQL driver does not expose its socket, so the bytes cannot simply be relayed.

type remoteRequest struct {
	SQL   string
	Args  []any
	Query bool
}

// remoteResult has the first result set of a statement, without column types. It is a driver.Result and driver.Rows.
type remoteResult struct {
	Names            []string
	Rows             [][]any
	LastID, Affected int64
	ServerError      *mysql.MySQLError
	OtherError       *participant.Refusal
}

func init() { gob.Register(time.Time{}) }

// restoreEmpty undoes gob's conversion of an empty []byte to a nil one, which would mean NULL.
func restoreEmpty(values []any) []any {
	for i, v := range values {
		if b, ok := v.([]byte); ok && b == nil {
			values[i] = []byte{}
		}
	}
	return values
}

// Serve executes the statements of another endpoint's doRemote.
func (b *openSession) Serve(ctx context.Context, peer net.Conn) error {
	for in, out := gob.NewDecoder(peer), gob.NewEncoder(peer); ; {
		var req remoteRequest
		if err := in.Decode(&req); err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		var r remoteResult
		if err := r.execute(ctx, b.conn, req); err != nil && !errors.As(err, &r.ServerError) && !errors.As(err, &r.OtherError) {
			r.OtherError = &participant.Refusal{Code: pb.Reason_FAILED, Message: err.Error()}
		}
		if err := out.Encode(r); err != nil {
			return err
		}
	}
}

func (r *remoteResult) execute(ctx context.Context, conn *sql.Conn, req remoteRequest) error {
	if !req.Query {
		result, err := conn.ExecContext(ctx, req.SQL, restoreEmpty(req.Args)...)
		if err == nil { // the driver's results return no errors
			r.LastID, _ = result.LastInsertId()
			r.Affected, _ = result.RowsAffected()
		}
		return err
	}
	rows, err := conn.QueryContext(ctx, req.SQL, restoreEmpty(req.Args)...)
	if err != nil {
		return err
	}
	defer rows.Close()
	for r.Names, err = rows.Columns(); err == nil && rows.Next(); {
		row, targets := make([]any, len(r.Names)), make([]any, len(r.Names))
		for i := range row {
			targets[i] = &row[i]
		}
		r.Rows, err = append(r.Rows, row), rows.Scan(targets...)
	}
	return errors.Join(err, rows.Err())
}

func (r *remoteResult) LastInsertId() (int64, error) { return r.LastID, nil }
func (r *remoteResult) RowsAffected() (int64, error) { return r.Affected, nil }
func (r *remoteResult) Columns() []string            { return r.Names }
func (r *remoteResult) Close() error                 { return nil }

func (r *remoteResult) Next(dest []driver.Value) error {
	if len(r.Rows) == 0 {
		return io.EOF
	}
	for i, v := range restoreEmpty(r.Rows[0]) {
		dest[i] = v
	}
	r.Rows = r.Rows[1:]
	return nil
}

// doRemote calls fn with a connection to the Serve of the branch's owner.
func doRemote(ctx context.Context, owner net.Conn, fn func(*sql.Conn) error) error {
	remote := &remoteConn{owner: owner, in: gob.NewDecoder(owner), out: gob.NewEncoder(owner)}
	db := sql.OpenDB(remote)
	defer db.Close()
	conn, err := db.Conn(ctx)
	if err != nil {
		return err
	}
	if err = fn(conn); remote.broken != nil {
		return sqlbranch.SessionLost(remote.broken)
	}
	return err
}

// remoteConn is a driver.Conn, and the driver.Connector that returns it.
type remoteConn struct {
	owner  net.Conn
	in     *gob.Decoder
	out    *gob.Encoder
	broken error
}

func (c *remoteConn) Connect(context.Context) (driver.Conn, error) { return c, nil }
func (c *remoteConn) Driver() driver.Driver                        { return mysql.MySQLDriver{} }
func (c *remoteConn) Begin() (driver.Tx, error)                    { return nil, errNestedBegin }
func (c *remoteConn) Close() error                                 { return nil }

func (c *remoteConn) Prepare(query string) (driver.Stmt, error) {
	return &remoteStmt{conn: c, query: query}, nil
}

// CheckNamedValue accepts any uint64, as the MySQL driver does.
func (c *remoteConn) CheckNamedValue(v *driver.NamedValue) error {
	if _, ok := v.Value.(uint64); ok {
		return nil
	}
	return driver.ErrSkip
}

func (c *remoteConn) call(ctx context.Context, req remoteRequest, args []driver.NamedValue) (*remoteResult, error) {
	defer context.AfterFunc(ctx, func() { _ = c.owner.Close() })()
	for _, arg := range args {
		if b, ok := arg.Value.([]byte); ok && b == nil {
			arg.Value = nil
		}
		req.Args = append(req.Args, arg.Value)
	}
	r := &remoteResult{}
	err := c.out.Encode(req)
	if err == nil {
		err = c.in.Decode(r)
	}
	switch {
	case err != nil:
		c.broken = err
	case r.ServerError != nil:
		err = r.ServerError
	case r.OtherError != nil:
		err = r.OtherError
	}
	return r, err
}

type remoteStmt struct {
	driver.Stmt // nil: database/sql prefers the methods with a context to Exec and Query
	conn        *remoteConn
	query       string
}

func (s *remoteStmt) NumInput() int { return -1 }
func (s *remoteStmt) Close() error  { return nil }

func (s *remoteStmt) ExecContext(ctx context.Context, args []driver.NamedValue) (driver.Result, error) {
	return s.conn.call(ctx, remoteRequest{SQL: s.query}, args)
}

func (s *remoteStmt) QueryContext(ctx context.Context, args []driver.NamedValue) (driver.Rows, error) {
	return s.conn.call(ctx, remoteRequest{SQL: s.query, Query: true}, args)
}
