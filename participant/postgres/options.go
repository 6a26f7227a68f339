package postgres

import (
	"context"
	"errors"
	"fmt"
	"log/slog"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
)

// Work executes one branch in tx and returns its result. It must not end tx. An error rolls the branch back and
// votes ABORTED, with the code of participant.Refuse, the code for the SQLSTATE, or FAILED. A participant.Transient
// error causes a retry instead.
//
// tx has the isolation level, the query mode and the other settings that the DSN, the role or the database gives it.
// Its timeouts are at most the budget, and for a lock wait at most one second or a quarter of the budget.
//
// A failed statement aborts the branch even if Work ignores the error, unless Work rolls back to a savepoint after an
// error of the server. After a serialization failure, a deadlock or a lock timeout, the vote is CONFLICT and the
// transaction restarts, unless Work returns participant.Refuse.
type Work func(ctx context.Context, tx pgx.Tx, w participant.Work) (result []byte, err error)

// Options configures a Store. Name and DSN are required.
type Options struct {
	// Name is the participant's name. The first name that opens a database becomes its participant, and Open then
	// refuses other names, unless 'concordat database setup --participant' has added them.
	Name string
	// DSN is the database's address, as postgres://… or key=value. It never appears in errors or logs.
	// For another machine, sslmode must require or disable TLS.
	DSN string
	// ClusterID, if set, makes Open refuse a database that another cluster uses, before it writes anything.
	ClusterID string
	// Password is called for each new connection. If nil, the DSN or the libpq password file supplies it.
	Password func(context.Context) (string, error)
	// Work executes the payload of a submitted branch. If nil, such branches vote ABORTED(UNSUPPORTED).
	Work Work
	// AcceptLostCommits lets the database continue without an operator after a failover that has lost commits, provided
	// that the cluster can name them all. The lost_commits alert still fires. Set it in all processes of the
	// participant. See docs/operate/failover.md.
	AcceptLostCommits bool
	// MaxBranches is how many branches execute concurrently, each on its own connection. The default is 16.
	MaxBranches int
	// MaxConnections limits all connections of the Store together, and lowers MaxBranches if it must. It is at least
	// 6. The default is MaxBranches + 18, or 20 without a Work. Unused connections close within 20 s, except for up
	// to four, which stay open for five minutes after a branch.
	MaxConnections int
	// Logger receives warnings about the database. The default is slog.Default().
	Logger *slog.Logger

	// Test hooks.
	writeHook     func(write func() error) error // wraps every durable write, so that tests can inject crashes; Open adds Store.replicated
	prepareAtOnce bool                           // prepares a statement on its first use
	dial          pgconn.DialFunc
}

// refresh loads the current credentials into c. It reparses the DSN because the files it names may have changed.
func (s *store) refresh(ctx context.Context, c *pgx.ConnConfig) error {
	pool, err := pgschema.ParseDSN(s.options.DSN)
	if err != nil {
		return participant.Transient(errors.New("cannot read a service file or certificate named in the DSN"))
	}

	// pgx keeps the client certificate in a private field. Replace the whole configuration, except what the store has set.
	now := pool.ConnConfig
	now.Database = c.Database
	now.RuntimeParams = c.RuntimeParams
	now.ConnectTimeout = c.ConnectTimeout
	now.DialFunc = c.DialFunc
	now.ValidateConnect = c.ValidateConnect
	now.OnNotice = c.OnNotice
	c.Config = now.Config

	if s.options.Password == nil {
		return nil
	}
	if c.Password, err = s.options.Password(ctx); err != nil {
		return participant.Transient(fmt.Errorf("get the password: %w", err))
	}
	return nil
}
