package concordat

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"fmt"
	"math"
	"reflect"
	"slices"
	"strings"
	"sync"

	"github.com/concordat-tx/concordat/sdk/go/internal/request"
)

// A DBOption configures a wrapped pool.
type DBOption func(*request.Pool)

// Lenient declares that statements with an unmarked context may commit by themselves, as they did before the pool was
// wrapped. It is for an existing service whose jobs or handlers pass no context, or their own.
//
// A lenient pool still refuses such a statement on the goroutine that runs a transaction's handler or function. It cannot
// notice one on a goroutine that they have started: that statement commits outside the transaction.
func Lenient() DBOption { return func(p *request.Pool) { p.Lenient = true } }

// TenantFrom declares how the pool's connector or hooks choose a tenant, schema or database from the context with which a
// connection is taken. A request takes one connection from each pool, and keeps it for all calls [WithHold]. So the run
// fails if tenant returns another value for a later statement. tenant must be safe for concurrent use.
//
// Without this option, such a statement runs as the first tenant, unnoticed.
func TenantFrom(tenant func(context.Context) string) DBOption {
	return func(p *request.Pool) { p.TenantFrom = tenant }
}

// WithParticipant names the pool's participant. It is needed only if several agents share the database.
func WithParticipant(name string) DBOption { return func(p *request.Pool) { p.Participant = name } }

// WrapDB returns a pool whose statements take part in the run of their context. Outside a run it works like db.
// The database must be PostgreSQL (pgx, lib/pq or bun's pgdriver), MariaDB or MySQL (go-sql-driver/mysql 1.7 or later).
// A driver whose error codes cannot be read is refused at its first use in a run.
//
// The pool is strict, unless it has the option [Lenient]: a statement that has lost its context fails with
// [ErrNoTransaction], instead of committing outside the transaction. It accepts the context of a run, that of any request
// behind [Service.Middleware], and a [Local] one, as for migrations and background jobs, which can also keep using db.
// While a handler is in [Client.Transaction], it refuses the handler's own context. Ping, Prepare and SELECT VERSION()
// always work.
//
// In a run, all statements of a request share one connection and one database transaction, and run one at a time.
// BeginTx sets a savepoint, and Commit keeps the work for the global commit. If a statement starts while rows are open,
// those rows are read into memory. If the context of a statement ends while it runs, most drivers close the connection,
// and the request cannot commit.
//
// The connections stay those of db, so use db for SetMaxOpenConns and the other limits and for Stats, and
// [Raw] instead of [sql.Conn.Raw]. Closing the returned pool closes db.
func WrapDB(db *sql.DB, options ...DBOption) *sql.DB {
	request.HasWrapped.Store(true)

	c := &connector{db: db, shared: map[string]*sharedStmt{}}
	c.pool.Key, c.pool.Connect = db, c.connectBranch
	c.pool.Size = func() int { return db.Stats().MaxOpenConnections }
	c.pool.Open = func() int { return db.Stats().OpenConnections }
	c.pool.KnownDriver = slices.Contains([]string{"*stdlib.Driver", "*pq.Driver"}, fmt.Sprintf("%T", db.Driver()))
	for _, option := range options {
		option(&c.pool)
	}
	wrapped := sql.OpenDB(c)
	wrapped.SetMaxIdleConns(math.MaxInt) // an idle one holds no real connection
	return wrapped
}

// Raw is like [sql.Conn.Raw] for a connection of a wrapped pool: it calls f with the connection of the real driver, as
// pgx's CopyFrom needs. In a run, that is the branch's connection. f must not end a transaction or use a wrapped pool.
//
// The library cannot see whether f sets a tenant or a role. So the run fails if other work could inherit one: statements
// on another connection before c is closed, a later call [WithHold], or anything after a transaction that is open on c.
func Raw(ctx context.Context, c *sql.Conn, f func(driverConn any) error) error {
	return c.Raw(func(driverConn any) error {
		wrapped, ok := driverConn.(*conn)
		if !ok {
			return f(driverConn)
		}

		r, err := wrapped.route(ctx)
		if err != nil {
			return err
		}
		if r == nil {
			wrapped.usedOutside = true
			return wrapped.outside(ctx, func(target) error { return wrapped.held.Raw(f) })
		}
		return r.Do(ctx, wrapped.source(r), request.Raw, func(s *request.Statement) error { return s.Conn.(*session).Raw(f) })
	})
}

// levelName returns the SQL name of an isolation level, or "" for the default.
func levelName(level sql.IsolationLevel) string {
	switch level {
	case sql.LevelDefault:
		return ""
	case sql.LevelSnapshot:
		level = sql.LevelRepeatableRead
	}
	return strings.ToUpper(level.String())
}

// connector is the driver of a wrapped pool.
type connector struct {
	db   *sql.DB
	pool request.Pool

	mu     sync.Mutex
	shared map[string]*sharedStmt // by text
}

func (c *connector) Connect(context.Context) (driver.Conn, error) { return &conn{connector: c}, nil }
func (c *connector) Driver() driver.Driver                        { return c.db.Driver() }
func (c *connector) Close() error                                 { return c.db.Close() }

// connectBranch takes the connection for a branch.
func (c *connector) connectBranch(ctx context.Context) (request.Conn, error) {
	taken, err := c.db.Conn(ctx)
	if err != nil {
		return nil, err
	}

	err = taken.Raw(func(driverConn any) error {
		if _, wrapped := driverConn.(*conn); wrapped { // its statements would wait for the branch that sends them
			return request.RollbackOnly("the pool was wrapped twice; call WrapDB once", nil)
		}
		return nil
	})
	if err != nil {
		_ = taken.Close()
		return nil, err
	}
	return &session{Conn: taken}, nil
}

// target is a *sql.Conn or a *sql.Tx.
type target interface {
	ExecContext(context.Context, string, ...any) (sql.Result, error)
	QueryContext(context.Context, string, ...any) (*sql.Rows, error)
	PrepareContext(context.Context, string) (*sql.Stmt, error)
}

// session is a connection of the application's pool, with the statements that are prepared on it.
type session struct {
	*sql.Conn
	stmts    sync.Map // the keys are *sql.Stmt
	panicked bool
}

func (s *session) Exec(ctx context.Context, text string) error {
	_, err := s.ExecContext(ctx, text)
	return err
}

func (s *session) Query(ctx context.Context, text string, args ...any) (values []string, err error) {
	rows, err := s.QueryContext(ctx, text, args...)
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	columns, err := rows.Columns()
	if err != nil {
		return nil, err
	}
	var last sql.NullString
	into := make([]any, len(columns))
	for i := range into {
		into[i] = &last
	}
	for rows.Next() {
		if err := rows.Scan(into...); err != nil {
			return nil, err
		}
		values = append(values, last.String)
	}
	if err := rows.Err(); err != nil {
		return nil, err
	}
	return values, rows.Close()
}

func (s *session) Begin(ctx context.Context, isolation string) (func(commit bool) error, error) {
	var options sql.TxOptions
	for options.Isolation < sql.LevelSerializable && levelName(options.Isolation) != isolation {
		options.Isolation++
	}

	tx, err := s.BeginTx(ctx, &options)
	if err != nil {
		return nil, err
	}
	return func(commit bool) error {
		if commit {
			return tx.Commit()
		}
		return tx.Rollback()
	}, nil
}

func (s *session) Physical() (physical any) {
	_ = s.Raw(func(conn any) error {
		if reflect.ValueOf(conn).Comparable() {
			physical = conn // it is only compared, never used
		}
		return nil
	})
	return physical
}

func (s *session) Release(discard bool) {
	if s.panicked { // after a panic in a query, database/sql never lets go of the connection
		go s.Close()
		return
	}
	s.stmts.Range(func(stmt, _ any) bool { _ = stmt.(*sql.Stmt).Close(); return true })
	if discard {
		_ = s.Raw(func(any) error { return driver.ErrBadConn })
	}
	_ = s.Close()
}
