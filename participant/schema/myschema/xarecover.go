package myschema

import (
	"context"
	"database/sql"
	"errors"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
)

// XA RECOVER can crash MySQL if another session disconnects inside an XA transaction (docs/design/server-bugs.md), which is
// what KILL does to a branch. All agents and commands of a server therefore take turns, by one user-level lock. Any
// account can take that lock, so they wait for it only briefly, and then continue without it.
const (
	sqlTakeTurn = "DO GET_LOCK('concordat:xa-recover', 3)"
	sqlEndTurn  = "DO RELEASE_LOCK('concordat:xa-recover')"
	// killTime is how long a turn lasts for a session that is slow to roll back.
	killTime = 2 * time.Second
)

// WithoutKills calls f, which runs XA RECOVER on conn, while no agent or command is killing a session.
func (s Server) WithoutKills(ctx context.Context, conn *sql.Conn, f func() error) error {
	if s.MariaDB {
		return f()
	}
	if _, err := conn.ExecContext(ctx, sqlTakeTurn); err != nil {
		return err
	}
	err := f()

	// If this times out, the driver closes the connection, which releases the lock too.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), killTime)
	defer cancel()
	_, endErr := conn.ExecContext(ctx, sqlEndTurn)
	return errors.Join(err, endErr)
}

// Kill ends a session while no agent or command runs XA RECOVER. session is an expression that is either id or NULL, so
// that it can test that the session is still the intended one. wasFound is false if it is NULL, or the session has ended.
func (s Server) Kill(ctx context.Context, conn *sql.Conn, id uint64, session string) (wasFound bool, _ error) {
	err := s.WithoutKills(ctx, conn, func() error {
		if _, err := conn.ExecContext(ctx, "KILL CONNECTION "+session); err != nil {
			if errorNumber(err) == errNoSuchThread {
				return nil
			}
			return err
		}
		wasFound = true

		for isListed, until := !s.MariaDB, time.Now().Add(killTime); isListed && time.Now().Before(until); {
			if err := retry.Sleep(ctx, time.Millisecond); err != nil {
				return err
			}
			if err := conn.QueryRowContext(ctx, "SELECT COUNT(*) > 0 FROM "+s.SQLProcesslist()+" WHERE id = ?", id).Scan(&isListed); err != nil {
				return err
			}
		}
		return nil
	})
	return wasFound, err
}
