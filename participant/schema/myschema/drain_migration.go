package myschema

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"time"
	"unicode/utf8"

	"github.com/concordat-tx/concordat/participant/schema"
)

var _ schema.Migrator = (*admin)(nil)

// migration implements schema.Migration in the session that holds the drain lock.
type migration struct {
	*admin
	instance string
	// The tool's sessions have ids above sessionThreshold. It is 0 after an interrupted migration, whose sessions are older than ours.
	sessionThreshold uint64
	// busy holds the sessions that the last poll reported: true for a suspect, and false for one whose statement was
	// unknown. It is nil before the first poll.
	busy map[uint64]bool
}

func (a *admin) CloseForMigration(ctx context.Context) (schema.Migration, error) {
	// Another drain may have closed the database just before this one acquired the lock.
	state, err := a.ReadInstance(ctx)
	if err != nil {
		return nil, err
	}
	if state.Closed && !state.Migrating {
		return nil, schema.ErrClosed
	}

	m := &migration{admin: a}
	if m.instance, err = a.server.instance(ctx, a.conn); err != nil {
		return nil, err
	}
	if !state.Migrating {
		if err := a.conn.QueryRowContext(ctx, "SELECT CONNECTION_ID()").Scan(&m.sessionThreshold); err != nil {
			return nil, err
		}
	}

	// If this machine dies, the server must release the lock, so that another drain can reopen the database.
	if err := a.exec(ctx, "SET SESSION wait_timeout = 30"); err != nil {
		return nil, err
	}
	a.pool.SetMaxIdleConns(0) // Check needs a new connection each time

	if _, err := a.conn.ExecContext(ctx, "UPDATE "+a.server.Table("concordat_owner")+" SET closed = ?, migrating = ?", m.instance, m.instance); err != nil {
		return nil, err
	}
	return m, m.Check(ctx)
}

// Check reads no table, because the migration may have locked any of them.
func (m *migration) Check(ctx context.Context) error {
	if err := m.checkDrainLock(ctx); err != nil {
		return fmt.Errorf("the drain's session is lost: %w", err)
	}

	var readOnly bool
	if err := m.conn.QueryRowContext(ctx, "SELECT "+ReadOnly).Scan(&readOnly); err != nil {
		return err
	}
	if readOnly {
		return errors.New("the server has become read-only")
	}

	// A failover can move the address and leave our session intact. Failing to connect is no sign of that: the server may be
	// at its connection limit, or our token may have expired.
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	if current, err := m.server.instance(ctx, m.pool); err == nil && current != m.instance {
		return errors.New("the DSN now points to another server")
	}
	return nil
}

// selectBusySessions omits idle sessions and the server's own threads. MariaDB shows a session that it could not inspect as Busy.
const selectBusySessions = `SELECT id, user, host, COALESCE(info, '') FROM %s
	WHERE id <> CONNECTION_ID() AND user <> 'system user' AND (info IS NOT NULL OR command IN ('Query', 'Execute', 'Killed', 'Busy'))
	ORDER BY id`

// maxShownStatement is the number of bytes of a statement that the performance schema shows.
const maxShownStatement = 1024

// ddlKeyword matches anywhere in a statement, because a comment or SET STATEMENT may come first.
// RENAME and TRUNCATE are absent because they copy no rows.
var ddlKeyword = regexp.MustCompile(`(?i)\b(ALTER|CREATE|DROP|OPTIMIZE|REPAIR)\b`)

// BusySessions reports a suspect session until it is idle, because any statement of a procedure or a batch may be followed by DDL.
// Sessions that predate the tool are suspect only if they appear to run DDL, so that a long report does not keep the database closed.
func (m *migration) BusySessions(ctx context.Context) (sessions []string, err error) {
	isFirstPoll := m.busy == nil
	busy := map[uint64]bool{}

	var id uint64
	var user, client, statement string
	read := func(processlist string, truncates bool) error {
		return each(ctx, m.conn, fmt.Sprintf(selectBusySessions, processlist), []any{&id, &user, &client, &statement}, func() {
			mayBeTruncated := truncates && len(statement) > maxShownStatement-utf8.UTFMax
			mayBeDDL := mayBeTruncated || ddlKeyword.MatchString(statement)

			wasSuspect, wasBusy := m.busy[id]
			isSuspect := wasSuspect || isFirstPoll && id > m.sessionThreshold || mayBeDDL
			isStillUnknown := statement == "" && (isFirstPoll || wasBusy)
			if isSuspect || isStillUnknown {
				busy[id] = isSuspect
				sessions = append(sessions, fmt.Sprintf("session %d of %s from %s", id, Quote(user), client))
			}
		})
	}

	// Prefer the list that shows more of each statement. If it fails in this way, it has returned no rows.
	err = read("information_schema.processlist", false)
	if IsUnprintableStatement(err) {
		err = read(m.server.SQLProcesslist(), true)
	}
	m.busy = busy
	return sessions, err
}

func (m *migration) Reopen(ctx context.Context) error {
	return m.exec(ctx, "UPDATE "+m.server.Table("concordat_owner")+" SET closed = NULL, migrating = NULL")
}
