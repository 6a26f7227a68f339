package mysql

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// A running application branch holds a user-level lock that is named after its database, its session and its deadline.
// Locks cannot be listed without the performance schema, so the agent tests the lock name for every combination of a
// session that runs a branch and an elapsed tick. concordat_begin_branch builds the same name.
const (
	sqlDeadlineLock = "CONCAT_WS(':', 'concordat', CRC32(CAST(%s AS BINARY)), %s, %s)"
	// maxTicks is how far the agent looks back after a start or an outage: twice the longest branch timeout.
	maxTicks = 600
)

// EndExpired kills the sessions whose running branch has passed its deadline by at least 0.2 s. A lock counts only if
// the session that it names holds it, so one session cannot get another killed.
func (m *manager) EndExpired(ctx context.Context) (ended []uint64, err error) {
	holders, err := m.findTickLocks(ctx, "", &m.expired)
	if err != nil {
		return nil, wrap("find expired branches", err)
	}
	ended, err = m.killHolders(ctx, holders)
	if err == nil || errors.Is(err, errOtherUser) { // trying again would not help
		m.expired.finish()
	}
	return ended, err
}

// tickSearch is the progress of a search that tries each tick once.
type tickSearch struct {
	tried int64 // the last tick of the last round that has finished
	last  int64 // the last tick of the current round. It stays until that finishes, so that a repetition costs no more.
}

func (s *tickSearch) finish() { s.tried, s.last = s.last, 0 }

// findTickLocks runs one round of the search, which covers ticks that ended at least 0.2 s ago. It returns a map from
// lock name to session id, for each session that holds a lock named with its own id, the prefix and one of those ticks.
func (m *manager) findTickLocks(ctx context.Context, prefix string, search *tickSearch) (holders map[string]uint64, _ error) {
	if search.last == 0 {
		if err := m.control.QueryRowContext(ctx, "SELECT "+myschema.SQLTick+" - 2").Scan(&search.last); err != nil {
			return nil, err
		}
	}

	sessions, err := mapping[bool](ctx, m.control, m.server.selectWithin(ctx, "id, TRUE FROM "+m.server.SQLRunningSessions()))
	if err != nil || len(sessions) == 0 {
		return nil, err
	}

	var ticks []string
	for tick := min(search.last, max(search.tried+1, search.last-maxTicks)); tick <= search.last; tick++ {
		ticks = append(ticks, fmt.Sprint(prefix, tick))
	}
	name := fmt.Sprintf(sqlDeadlineLock, fmt.Sprintf("X'%x'", m.server.Database), "id", "tick")
	tables := sqlTable("id", slices.Collect(maps.Keys(sessions))) + " AS sessions, " + sqlTable("tick", ticks) + " AS ticks"
	return mapping[uint64](ctx, m.control, m.server.selectWithin(ctx, name+", id FROM "+tables+" WHERE IS_USED_LOCK("+name+") = id"))
}

var errOtherUser = errors.New("belongs to another user")

// killHolders kills the sessions in holders, which is keyed by lock name. It spares one that has released its lock since.
func (m *manager) killHolders(ctx context.Context, holders map[string]uint64) (ended []uint64, denied error) {
	for lock, session := range holders {
		switch wasFound, err := m.kill(ctx, session, "IS_USED_LOCK('"+lock+"')"); {
		case wasFound:
			ended = append(ended, session)
		case errorNumber(err) == errKillDenied:
			m.killDenied.Store(true)
			denied = errors.Join(denied, fmt.Errorf("session %d %w: %s", session, errOtherUser, m.server.killAdvice()))
		case err != nil:
			return ended, wrap("kill a session", err)
		}
	}
	return ended, denied
}

// killAdvice names a privilege that setup grants only if an application has another user. In MySQL it overrides read_only.
func (s server) killAdvice() string {
	if s.MariaDB {
		return "as an administrator, run: GRANT CONNECTION ADMIN ON *.* TO " + s.Role() + "; and then restart the agent"
	}
	return "protect replicas with super_read_only and, as an administrator, run: GRANT CONNECTION_ADMIN ON *.* TO " + s.Role() + "; and then restart the agent"
}

var mayKill = regexp.MustCompile(`^GRANT .*\b(CONNECTION.ADMIN|SUPER|ALL PRIVILEGES)\b.* ON \*\.\* TO `)

// diagnoseKill checks that the agent may kill the sessions of other users. It does not know the users of applications,
// so it warns about the privilege only after a KILL has been denied.
func (m *manager) diagnoseKill(ctx context.Context, f *sqlbranch.Findings) error {
	var grant string
	granted := false
	err := each(ctx, m.control, "SHOW GRANTS", []any{&grant}, func() error { granted = granted || mayKill.MatchString(grant); return nil })
	fine := "the agent can end those of its own user; if applications have another, " + m.server.killAdvice()
	if granted {
		fine = "the agent can end those of every user"
	}
	f.Check(granted || !m.killDenied.Load(), pb.Finding_ADVICE, "sessions of expired branches", fine,
		"the agent may not end those of other users, so a frozen application keeps its locks beyond the timeout, and deadlocks can last until the timeout", m.server.killAdvice())
	return err
}
