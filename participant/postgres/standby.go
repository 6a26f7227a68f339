package postgres

import (
	"context"
	"errors"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/concordat-tx/concordat/participant"
)

// With synchronous replication, a failover loses nothing only if each vote has waited for the standby. The sessions
// ask for that wait (see sqlDurable). This file covers the cases in which PostgreSQL shows a write without it.

// onNotice counts canceled waits for a standby. PostgreSQL reports them with a warning, and the statement succeeds.
func (s *store) onNotice(_ *pgconn.PgConn, n *pgconn.Notice) {
	if n.Routine == "SyncRepWaitForLSN" {
		s.canceledWaits.Add(1)
	}
}

var errUnreplicated = participant.Transient(errors.New("the wait for the synchronous standby was canceled"))

// replicated calls write, and fails if a wait for a standby was canceled meanwhile. If that was another session's
// wait, the cost is a retry.
func (s *store) replicated(write func() error) error {
	before := s.canceledWaits.Load()
	if err := write(); err != nil || s.canceledWaits.Load() == before {
		return err
	}
	return errUnreplicated
}

// awaitStandby waits until the synchronous standbys, if there are any, have everything that conn has read. On the primary, a
// prepared transaction is visible before it is replicated. So is a commit, after a canceled wait or a restart.
func (s *store) awaitStandby(ctx context.Context, conn *pgx.Conn) error {
	return s.replicated(func() error {
		// A row lock is the smallest write whose commit waits.
		_, err := conn.Exec(ctx, `SELECT FROM concordat.participant WHERE name = $1 AND current_setting('synchronous_standby_names') <> '' FOR KEY SHARE`, s.options.Name)
		return wrap("wait for the synchronous standby", err)
	})
}
