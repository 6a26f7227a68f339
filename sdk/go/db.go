package concordat

import (
	"context"
	"database/sql"

	"github.com/concordat-tx/concordat/sdk/go/internal/adapters/sqldb"
	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
)

// A DBOption configures a wrapped pool.
type DBOption func(*branch.Pool)

// Lenient allows statements whose context is neither in a run nor marked as outside work, such as [context.Background].
// By default, a pool is strict, and rejects them. On a lenient pool they commit on their own, as they did before the
// pool was wrapped.
//
// Use this option while migrating an existing application. The pool uses the standard logger to warn once about each
// call site that a strict pool would reject. Remove the option when you have fixed those call sites.
//
// A lenient pool still rejects such a statement if it can tell that the current goroutine is in a run. It can tell this
// only for the goroutine on which [Service.Middleware] calls the handler, or [Client.Transaction] calls your function.
// On any other goroutine, the statement is logged and commits outside the transaction.
//
// Some middleware, such as [net/http.TimeoutHandler], moves the entire handler to a new goroutine, which defeats this
// check. Install such middleware outside Service.Middleware.
func Lenient() DBOption { return func(p *branch.Pool) { p.Lenient = true } }

// TenantFrom declares that the pool's connector or hooks select a tenant, schema or database from the context. The
// tenant function must return that selection, and must be safe for concurrent use.
//
// A request acquires only one connection per pool, and with [WithHold], all calls share that connection. The run
// therefore fails if tenant returns a different value for a later statement. Without this option, that statement would
// silently run as the first tenant.
func TenantFrom(tenant func(context.Context) string) DBOption {
	return func(p *branch.Pool) { p.TenantFrom = tenant }
}

// WithParticipant sets the pool's participant name. It is needed only if several agents share the database. The name
// must be 1 to 64 characters from [a-z0-9-], or wrapping the pool panics.
func WithParticipant(name string) DBOption { return func(p *branch.Pool) { p.Participant = name } }

// WrapDB returns a pool whose statements join the run carried by their context. Outside a run, it behaves like db,
// except that [sql.Conn.Raw] exposes this package's connection instead of the driver's. A library that asserts the
// driver's type there, as some migration tools do, needs db itself. Your own code can call [Raw].
//
// The database must be PostgreSQL (pgx, lib/pq or bun's pgdriver), MySQL or MariaDB (go-sql-driver/mysql 1.7 or later).
// Support for MariaDB is experimental.
//
// WrapDB panics if it recognizes the driver of another database, such as SQLite, unless a test has called
// [NewTestClient]. Other unsupported drivers, including those whose error codes the library cannot read, are rejected
// on their first use in a run.
//
// Unless you pass [Lenient], the pool is strict: a statement with an unrelated context, such as context.Background,
// fails with [ErrNoTransaction] instead of committing outside the transaction. A strict pool accepts contexts from a
// run, from any request behind [Service.Middleware], from an [AfterCommit] callback, and from [Outside]. While a
// handler is inside [Client.Transaction], it must use the context passed to the transaction function, not the
// request's. Ping, Prepare and SELECT VERSION() are always allowed, and migrations can keep using db directly.
//
// Inside a run, a request's statements share one connection and one database transaction, and execute one at a time.
// BeginTx sets a savepoint, and Commit keeps the work for the global commit. If a statement starts while an earlier
// result set is still open, that result set's rows are buffered in memory. Buffered rows support only the conversions
// of [sql.Rows.Scan], and not those that a driver adds. If a statement's context is cancelled during
// execution, most drivers close the connection, and the request cannot commit.
//
// The real connections still belong to db, so call Stats, SetMaxOpenConns and the other limit setters on db. Limits on
// the returned pool do not apply to the real connections, and cause a warning if they are detected. Use [Raw] instead
// of [sql.Conn.Raw]. Closing the returned pool also closes db.
func WrapDB(db *sql.DB, options ...DBOption) *sql.DB {
	return sqldb.Wrap(db, func(p *branch.Pool) {
		for _, option := range options {
			option(p)
		}
	})
}

// Raw is like [sql.Conn.Raw] for a connection from a wrapped pool. It calls f with the underlying driver's connection,
// as needed for pgx's CopyFrom. Inside a run, this is the branch's connection. f must not end a transaction or use a
// wrapped pool.
//
// The library cannot see whether f sets a tenant or role, so it fails the run in the following cases, where other work
// could inherit that setting:
//
//   - A statement runs on another connection from the same pool before c is closed.
//   - A later call uses the same database in a transaction with [WithHold].
//   - f ran inside a local transaction on c, and another statement follows that transaction.
func Raw(ctx context.Context, c *sql.Conn, f func(driverConn any) error) error {
	return sqldb.Raw(ctx, c, f)
}
