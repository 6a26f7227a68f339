package pgschema

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/schema"
)

// drainKey is the first key of the drain lock, an advisory lock whose second key is 0. Every branch shares that lock
// from its begin until it commits or rolls back, and a drain requests it exclusively. PostgreSQL refuses the lock to
// later branches while that request waits, and grants the request when the earlier ones have ended.
const drainKey = "1668247140" // "cond" in ASCII; the routine drain_lock has it too

const (
	// SQLShareDrainLock is what a branch evaluates when it begins. It is false during a drain.
	SQLShareDrainLock = "pg_catalog.pg_try_advisory_xact_lock_shared(" + drainKey + ", 0)"
	// sqlNoteStart takes the lock from which the routine refuse_during_drain reads the age of a drain.
	sqlNoteStart = `SELECT pg_try_advisory_xact_lock_shared(1668247138, (floor(10 * date_part('epoch', clock_timestamp()))::bigint & 2147483647)::integer)`
	// sqlDrainLocks selects the holders of the drain lock, and those who wait for it.
	sqlDrainLocks = `SELECT pid, virtualtransaction, mode, granted FROM pg_locks WHERE locktype = 'advisory' AND (classid, objid, objsubid) = (` + drainKey + `, 0, 2)
	AND database = (SELECT oid FROM pg_database WHERE datname = current_database())`
)

func (a *admin) ReadInstance(ctx context.Context) (i schema.Instance, err error) {
	err = read(ctx, a.conn, func() error {
		return a.conn.QueryRow(ctx, `SELECT current_database(), EXISTS (SELECT FROM concordat.participant WHERE instance = concordat.instance()),
	concordat.is_closed()`).Scan(&i.Database, &i.Admitted, &i.Closed)
	})
	return i, err
}

func (a *admin) CloseInstance(ctx context.Context) error {
	return exec(ctx, a.conn, "SELECT setval('concordat.closed_instance', concordat.instance_key())")
}

// drainLock implements schema.DrainLock. A second session requests the lock, because that request blocks. It does so in a
// transaction, so that a pooler cannot pass the lock on to another client.
type drainLock struct {
	admin *admin
	pid   uint32 // of that session on the server

	request  *pgx.Conn
	cancel   context.CancelFunc
	answered chan struct{} // closed when the request has been granted or has failed
}

// sqlDrainHolder selects who has the drain lock exclusively, or else waits for that. The locks of a prepared transaction
// have no pid, so it is found by the lock on its own transaction id.
var sqlDrainHolder = `SELECT coalesce(l.pid, 0), ` + SQLBytes("coalesce(a.usename, p.owner, '?')") + `, ` + SQLBytes("p.gid") + `
FROM (` + sqlDrainLocks + `) l
	LEFT JOIN pg_stat_activity a USING (pid)
	LEFT JOIN pg_prepared_xacts p ON l.pid IS NULL
		AND p.transaction IN (SELECT transactionid FROM pg_locks WHERE pid IS NULL AND virtualtransaction = l.virtualtransaction)
WHERE mode = 'ExclusiveLock' ORDER BY granted DESC LIMIT 1`

func findDrainHolder(ctx context.Context, conn *pgx.Conn) (holder schema.DrainHolder, _ error) {
	var pid int
	var role, gid []byte
	err := read(ctx, conn, func() error { return conn.QueryRow(ctx, sqlDrainHolder).Scan(&pid, &role, &gid) })
	switch {
	case errors.Is(err, pgx.ErrNoRows):
		return holder, nil
	case err != nil:
		return holder, err
	}

	quotedRole := quoteName(sqldb.EscapeName(role))
	if pid != 0 {
		holder.Name = fmt.Sprintf("session %d of %s", pid, quotedRole)
		holder.Remedy = fmt.Sprintf("ask an administrator to run: SELECT pg_catalog.pg_terminate_backend(%d);", pid)
		return holder, nil
	}

	quotedGID := quoteBytes(gid)
	holder.Name = fmt.Sprintf("the prepared transaction %s of %s", quotedGID, quotedRole)
	holder.Remedy = "ask its owner to settle it. Only after you have confirmed that " + quotedRole + " belongs to no application, " +
		"as a superuser, run: ROLLBACK PREPARED " + quotedGID + ";"
	if isBranch(string(gid)) { // its transaction may have committed elsewhere
		holder.Remedy = "let the agent settle this branch, or see https://github.com/concordat-tx/concordat/blob/main/docs/operate/databases.md#locks-and-vacuum"
	}
	return holder, nil
}

func (a *admin) LockForDrain(ctx context.Context, expiry time.Time, isBrief bool) (schema.DrainLock, error) {
	holder, err := findDrainHolder(ctx, a.conn)
	if err != nil {
		return nil, err
	}
	if holder.Name != "" {
		return nil, holder.Err()
	}

	l := &drainLock{admin: a, answered: make(chan struct{})}
	if l.request, err = pgx.ConnectConfig(ctx, a.conn.Config()); err != nil {
		return nil, WithAdvice(err, a.conn.Config())
	}
	if err := l.begin(ctx, isBrief); err != nil {
		_ = l.request.Close(ctx)
		return nil, err
	}

	// The two timeouts end the request, and then the session, at the expiry. The lock must outlast ctx, until Release.
	// The savepoint makes the server release it before the lock of sqlNoteStart, without which the drain would seem old.
	statements := fmt.Sprintf(`SAVEPOINT drain; SET LOCAL lock_timeout = %[1]d; SELECT pg_advisory_xact_lock(%[2]s, 0);
SELECT set_config('idle_in_transaction_session_timeout',
	greatest(1, %[1]d - 1000 * date_part('epoch', clock_timestamp() - statement_timestamp()))::integer::text, true)`,
		max(1, time.Until(expiry).Milliseconds()), drainKey)
	var untilRelease context.Context
	untilRelease, l.cancel = context.WithCancel(context.WithoutCancel(ctx))
	go func() {
		defer close(l.answered)
		_ = l.request.PgConn().Exec(untilRelease, statements).Close() // after a failure, EarlierBranches finds no lock
	}()
	return l, nil
}

// begin starts the transaction that will request the lock.
func (l *drainLock) begin(ctx context.Context, isBrief bool) error {
	if _, err := l.request.Exec(ctx, sqlBegin+"; "+sqlLocalSettings+"; SET LOCAL statement_timeout = 0; "+LocalNoTransactionTimeout(l.request)); err != nil {
		return err
	}
	if err := l.request.QueryRow(ctx, "SELECT pg_backend_pid()").Scan(&l.pid); err != nil {
		return err
	}

	if isBrief {
		if _, err := l.request.Exec(ctx, sqlNoteStart); err != nil {
			return err
		}
	}

	// While it waits for a lock, a session notices the death of its client only with this setting. A server on Windows refuses it.
	_, err := l.request.Exec(ctx, `DO $$ BEGIN
	SET LOCAL client_connection_check_interval = '200ms';
EXCEPTION WHEN invalid_parameter_value THEN NULL;
END $$`)
	return err
}

func (l *drainLock) EarlierBranches(ctx context.Context) ([]string, error) {
	for {
		// Read this before querying the locks. An unanswered request may not have reached the server yet, but an
		// answered one must be visible there.
		var answered bool
		select {
		case <-l.answered:
			answered = true
		default:
		}

		var requested, granted bool
		err := read(ctx, l.admin.conn, func() error {
			return l.admin.conn.QueryRow(ctx, "SELECT count(*) > 0, bool_or(granted) IS TRUE FROM ("+sqlDrainLocks+") l WHERE pid = $1 AND mode = 'ExclusiveLock'", l.pid).
				Scan(&requested, &granted)
		})
		switch {
		case err != nil, granted:
			return nil, err
		case !requested && answered:
			return nil, schema.ErrLockLost
		case requested:
			// An empty list proves nothing here: a branch may have been prepared between the two queries of holders.
			if branches, err := l.holders(ctx); err != nil || len(branches) > 0 {
				return branches, err
			}
		}

		if err := retry.Sleep(ctx, 2*time.Millisecond); err != nil {
			return nil, err
		}
	}
}

// holders describes the branches that share the lock.
func (l *drainLock) holders(ctx context.Context) (branches []string, err error) {
	ids, err := l.admin.preparedTransactions(ctx)
	if err != nil {
		return nil, err
	}
	for _, id := range ids {
		branches = append(branches, schema.DescribePrepared(id))
	}

	var pid uint64
	var user []byte
	var client string
	err = read(ctx, l.admin.conn, func() error {
		rows, _ := l.admin.conn.Query(ctx, `SELECT pid, `+SQLBytes("coalesce(usename, '?')")+`, coalesce(host(client_addr), 'a local socket or a hidden address')
FROM (`+sqlDrainLocks+`) l JOIN pg_stat_activity USING (pid) WHERE granted AND pid <> $1 ORDER BY pid`, l.pid) // ForEachRow returns the error
		_, err := pgx.ForEachRow(rows, []any{&pid, &user, &client}, func() error {
			branches = append(branches, schema.DescribeRunning(pid, sqldb.EscapeName(user), client))
			return nil
		})
		return err
	})
	return branches, err
}

// Release closes the session of the request, and waits until the server has noticed that.
func (l *drainLock) Release(ctx context.Context) error {
	l.cancel()
	<-l.answered
	_ = l.request.Close(ctx) // the socket is closed in any case

	// A query that was cancelled has closed the administrator's session.
	conn := l.admin.conn
	if conn.IsClosed() {
		var err error
		if conn, err = pgx.ConnectConfig(ctx, conn.Config()); err != nil {
			return WithAdvice(err, l.admin.conn.Config())
		}
		defer conn.Close(ctx)
	}

	for {
		var tag pgconn.CommandTag
		err := read(ctx, conn, func() (err error) {
			tag, err = conn.Exec(ctx, "SELECT pg_terminate_backend(pid) FROM ("+sqlDrainLocks+") l WHERE pid = $1 AND mode = 'ExclusiveLock'", l.pid)
			return err
		})
		if err != nil || tag.RowsAffected() == 0 {
			return err
		}
		if err := retry.Sleep(ctx, 2*time.Millisecond); err != nil {
			return err
		}
	}
}

func (a *admin) EndRunningBranches(ctx context.Context) error {
	return exec(ctx, a.conn, `SELECT pg_terminate_backend(pid, 5000) FROM pg_locks WHERE locktype = 'advisory' AND classid = concordat.timeout_lock() AND objsubid = 2
AND pid IS NOT NULL AND database = (SELECT oid FROM pg_database WHERE datname = current_database())`)
}
