package concordat

import (
	"context"
	"database/sql"

	"github.com/concordat-tx/concordat/sdk/go/internal/adapters/sqldb"
	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
)

// A DBOption configures a wrapped pool.
type DBOption func(*branch.Pool)

// Lenient declares that statements with an unmarked context may commit by themselves, as they did before the pool was
// wrapped. Start with it in an existing application: the pool logs each place that a strict one would refuse, once, with
// package log. When you have changed those places, remove the option.
//
// A lenient pool refuses such a statement only on the goroutine on which [Service.Middleware] or [Client.Transaction] has
// begun a transaction's work. On any other it commits outside the transaction, and only the log tells. That includes the
// whole handler if a middleware further in starts a goroutine for it, as [net/http.TimeoutHandler] does; so put that one
// outside Service.Middleware.
func Lenient() DBOption { return func(p *branch.Pool) { p.Lenient = true } }

// TenantFrom declares how the pool's connector or hooks choose a tenant, schema or database from the context with which a
// connection is taken. A request takes one connection from each pool, and keeps it for all calls [WithHold]. So the run
// fails if tenant returns another value for a later statement. tenant must be safe for concurrent use.
//
// Without this option, such a statement runs as the first tenant, unnoticed.
func TenantFrom(tenant func(context.Context) string) DBOption {
	return func(p *branch.Pool) { p.TenantFrom = tenant }
}

// WithParticipant names the pool's participant. It is needed only if several agents share the database.
// Wrapping panics unless the name has 1 to 64 of [a-z0-9-].
func WithParticipant(name string) DBOption { return func(p *branch.Pool) { p.Participant = name } }

// WrapDB returns a pool whose statements take part in the run of their context. Outside a run it works like db.
// The database must be PostgreSQL (pgx, lib/pq or bun's pgdriver), MariaDB or MySQL (go-sql-driver/mysql 1.7 or later).
// WrapDB panics for a well-known driver of another database, such as SQLite, unless a test has called [NewTestClient].
// Any other driver that does not fit, or whose error codes cannot be read, is refused at its first use in a run.
//
// The pool is strict, unless it has the option [Lenient]: a statement that has lost its context fails with
// [ErrNoTransaction], instead of committing outside the transaction. It accepts the context of a run, that of any request
// behind [Service.Middleware], and that of an [AfterCommit] callback or of [Outside]. Migrations can also keep using db.
// While a handler is in [Client.Transaction], it refuses the handler's own context. Ping, Prepare and SELECT VERSION()
// always work.
//
// In a run, all statements of a request share one connection and one database transaction, and run one at a time.
// BeginTx sets a savepoint, and Commit keeps the work for the global commit. If a statement starts while rows are open,
// those rows are read into memory. If the context of a statement ends while it runs, most drivers close the connection,
// and the request cannot commit.
//
// The connections stay those of db, so set SetMaxOpenConns and the other limits on db. On the returned pool they do not
// reach the connections; it logs a warning if it notices that. Also use db for Stats, and [Raw] instead of [sql.Conn.Raw].
// Closing the returned pool closes db.
func WrapDB(db *sql.DB, options ...DBOption) *sql.DB {
	return sqldb.Wrap(db, func(p *branch.Pool) {
		for _, option := range options {
			option(p)
		}
	})
}

// Raw is like [sql.Conn.Raw] for a connection of a wrapped pool: it calls f with the connection of the real driver, as
// pgx's CopyFrom needs. In a run, that is the branch's connection. f must not end a transaction or use a wrapped pool.
//
// The library cannot see whether f sets a tenant or a role. So the run fails if other work could inherit one: statements
// on another connection before c is closed, a later call [WithHold], or anything after a transaction that is open on c.
func Raw(ctx context.Context, c *sql.Conn, f func(driverConn any) error) error {
	return sqldb.Raw(ctx, c, f)
}
