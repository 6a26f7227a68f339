package myschema

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/schema"
)

// User-level locks cannot be shared, so a drain needs two kinds. A branch takes the lock of its session, and then checks
// whether the drain lock is taken. A drain takes the drain lock, and then checks which sessions hold theirs. So at least
// one of the two sees the other. concordat_begin_branch builds the same names.

// SQLSessionLock returns an expression for the name of the lock that a session holds while it runs a branch. session is
// an expression for its id.
func (s Server) SQLSessionLock(session string) string {
	return fmt.Sprintf("CONCAT_WS(':', 'concordat', CRC32(X'%x'), %s)", s.Database, session)
}

// SQLRunningSessions returns a table and a condition that select the sessions with a running branch. It costs one lock
// lookup per session.
func (s Server) SQLRunningSessions() string {
	return s.SQLProcesslist() + " WHERE IS_USED_LOCK(" + s.SQLSessionLock("id") + ") = id"
}

// SQLDrainLock returns an expression for the name of the lock that a drain holds.
func (s Server) SQLDrainLock() string { return s.SQLSessionLock("'drain'") }

// SQLTick is the server's time in fifths of a second, which the names of some locks contain.
const SQLTick = "TIMESTAMPDIFF(MICROSECOND, '2000-01-01', UTC_TIMESTAMP(3)) DIV 200000"

// instance returns the name of the database instance that db is connected to.
func (s Server) instance(ctx context.Context, db Querier) (name string, err error) {
	err = db.QueryRowContext(ctx, "SELECT SUBSTRING_INDEX(("+s.SQLIdentify()+"), ' ', -1)").Scan(&name)
	return name, err
}

func (a *admin) ReadInstance(ctx context.Context) (schema.Instance, error) {
	i := schema.Instance{Database: a.server.Database}
	name, err := a.server.instance(ctx, a.conn)
	if err != nil {
		return i, err
	}
	err = a.conn.QueryRowContext(ctx, "SELECT MAX(instance = ?) IS TRUE AND NOT ("+ReadOnly+"), MAX(closed = ?) IS TRUE, MAX(migrating = ?) IS TRUE FROM "+
		a.server.Table("concordat_owner"), name, name, name).Scan(&i.Admitted, &i.Closed, &i.Migrating)
	return i, err
}

// CloseInstance writes the name as a literal. A replica that recomputed it would close itself.
func (a *admin) CloseInstance(ctx context.Context) error {
	instance, err := a.server.instance(ctx, a.conn)
	if err != nil {
		return err
	}
	_, err = a.conn.ExecContext(ctx, "UPDATE "+a.server.Table("concordat_owner")+" SET closed = ?", instance)
	return err
}

// drainLock implements schema.DrainLock with the administrator's own session.
type drainLock struct {
	*admin
	session uint64
	expiry  time.Time
	// running describes the sessions in which every poll so far has found a branch. It is nil before the first poll.
	// A later branch holds the lock of its session for a moment too, until it is refused, and must not prolong the wait.
	running map[uint64]string
}

func (a *admin) LockForDrain(ctx context.Context, expiry time.Time, isBrief bool) (schema.DrainLock, error) {
	if err := a.checkPrivileges(ctx); err != nil {
		return nil, err
	}
	// Without PROCESS, the process list silently omits other users' sessions. This table reports an error instead.
	if err := a.exec(ctx, "SELECT COUNT(*) FROM information_schema.innodb_metrics"); err != nil {
		return nil, fmt.Errorf("a drain must see all sessions, so %s needs the PROCESS privilege: %w", a.server.User, err)
	}

	l := &drainLock{admin: a, expiry: expiry}
	if err := l.limitIdleTime(ctx); err != nil {
		return nil, err
	}
	if isBrief { // the block refuse_during_drain reads the drain's age from this lock, which is harmless afterwards
		if err := a.exec(ctx, "DO GET_LOCK(CONCAT("+a.server.SQLDrainLock()+", ':', "+SQLTick+"), 0)"); err != nil {
			return nil, err
		}
	}
	var locked bool
	if err := a.conn.QueryRowContext(ctx, "SELECT CONNECTION_ID(), GET_LOCK("+a.server.SQLDrainLock()+", 0) IS TRUE").Scan(&l.session, &locked); err != nil {
		return nil, err
	}
	if locked {
		return l, nil
	}

	holder, err := a.server.findDrainHolder(ctx, a.conn)
	switch {
	case err != nil:
		return nil, err
	case holder.Name == "":
		return nil, errors.New("another drain of this database has just ended: repeat this command")
	}
	return nil, holder.Err()
}

func (s Server) findDrainHolder(ctx context.Context, db Querier) (holder schema.DrainHolder, err error) {
	var session uint64
	var user, client string
	err = each(ctx, db, "SELECT id, user, host FROM "+s.SQLProcesslist()+" WHERE id = IS_USED_LOCK("+s.SQLDrainLock()+")",
		[]any{&session, &user, &client}, func() {
			holder.Name = fmt.Sprintf("session %d of %s from %s", session, Quote(user), client)
			holder.Remedy = fmt.Sprintf("ask an administrator to run: KILL %d;", session)
		})
	return holder, err
}

// limitIdleTime makes the server end the session at the expiry, if no further statement arrives.
func (l *drainLock) limitIdleTime(ctx context.Context) error {
	return l.exec(ctx, fmt.Sprintf("SET SESSION wait_timeout = %.0f", max(1, math.Ceil(time.Until(l.expiry).Seconds()))))
}

// EarlierBranches looks for running branches first. A branch releases the lock of its session only after its prepare.
func (l *drainLock) EarlierBranches(ctx context.Context) (branches []string, err error) {
	if err := l.limitIdleTime(ctx); err != nil {
		return nil, err
	}
	if err := l.findRunning(ctx); err != nil {
		return nil, err
	}
	prepared, _, err := l.branches(ctx)
	if err != nil {
		return nil, err
	}

	if err := l.checkDrainLock(ctx); err != nil {
		return nil, err
	}

	for _, branch := range prepared {
		branches = append(branches, schema.DescribePrepared(branch.id))
	}
	for _, session := range slices.Sorted(maps.Keys(l.running)) {
		branches = append(branches, l.running[session])
	}
	return branches, nil
}

// checkDrainLock fails unless this session holds the drain lock. A proxy may have switched to another session.
func (a *admin) checkDrainLock(ctx context.Context) error {
	var held bool
	err := a.conn.QueryRowContext(ctx, "SELECT IS_USED_LOCK("+a.server.SQLDrainLock()+") <=> CONNECTION_ID()").Scan(&held)
	if err == nil && !held {
		return schema.ErrLockLost
	}
	return err
}

func (l *drainLock) findRunning(ctx context.Context) error {
	found := map[uint64]string{}
	var session uint64
	var user, client string
	err := each(ctx, l.conn, "SELECT id, user, host FROM "+l.server.SQLRunningSessions(),
		[]any{&session, &user, &client}, func() {
			if _, foundBefore := l.running[session]; foundBefore || l.running == nil {
				found[session] = schema.DescribeRunning(session, user, client)
			}
		})
	if err == nil {
		l.running = found
	}
	return err
}

func (l *drainLock) Release(ctx context.Context) error {
	if l.exec(ctx, "DO RELEASE_LOCK("+l.server.SQLDrainLock()+")") == nil {
		return nil
	}

	// The connection is closed, perhaps because a query was cancelled. Wait on another until the server has noticed that.
	for {
		var held bool
		err := l.pool.QueryRowContext(ctx, "SELECT IS_USED_LOCK("+l.server.SQLDrainLock()+") <=> ?", l.session).Scan(&held)
		if err != nil || !held {
			return err
		}
		if err := retry.Sleep(ctx, 10*time.Millisecond); err != nil {
			return err
		}
	}
}

func (a *admin) EndRunningBranches(ctx context.Context) error {
	sessions, err := column(ctx, a.conn, "SELECT id FROM "+a.server.SQLRunningSessions())
	for _, session := range sessions {
		id, _ := strconv.ParseUint(session, 10, 64)
		_, failure := a.server.Kill(ctx, a.conn, id, "IS_USED_LOCK("+a.server.SQLSessionLock(session)+")")
		err = errors.Join(err, failure)
	}
	return err
}
