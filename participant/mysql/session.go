package mysql

import (
	"context"
	"crypto/sha256"
	"database/sql"
	"encoding/hex"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/participant/resource"
)

// finishTimeout bounds XA statements. They ignore cancellation, which would leave their result unknown.
const finishTimeout = 10 * time.Second

// lockName returns the name of the user-level lock that identifies the branch's session (I6).
func (m *manager) lockName(branch resource.Ref) string {
	sum := sha256.Sum256(m.branchName(branch))
	return "concordat:" + hex.EncodeToString(sum[:16])
}

// session is the connection of one branch. It is never reused (I5). COM_RESET_CONNECTION would be cheaper,
// but it keeps the role and the default database, and the driver cannot send it.
type session struct {
	m         *manager
	branch    resource.Ref
	xid       string // as an SQL literal
	conn      *sql.Conn
	raw       *conn
	detach    bool // XA PREPARE must detach the branch, because the session will not be kept
	destroyed bool
}

// newSession opens a connection, in the journal's role.
func (m *manager) newSession(ctx context.Context) (*session, error) {
	c, err := m.branches.Conn(ctx)
	if err != nil {
		return nil, err
	}
	return &session{m: m, conn: c, raw: rawConn(c)}, nil
}

// start opens a connection and runs XA START.
func (m *manager) start(ctx context.Context, branch resource.Ref) (*session, error) {
	s, err := m.newSession(ctx)
	if err != nil {
		return nil, err
	}
	if err := m.refreshUnsafeObjects(ctx, s); err != nil { // before anything is locked
		s.destroy()
		return nil, err
	}
	s.branch, s.xid = branch, m.xid(branch)
	if err := execOn(ctx, s.conn, "XA START "+s.xid); err != nil {
		s.destroy()
		return nil, err
	}
	return s, nil
}

// rawConn returns the conn underlying c, which must be open.
func rawConn(c *sql.Conn) (raw *conn) {
	_ = c.Raw(func(r any) error {
		raw = r.(*conn)
		return nil
	})
	return raw
}

// ExpectTakeovers implements sqldb.SessionKeeper. To settle a branch that has kept its session, another process must
// kill that session, and MariaDB can then lose the branch until it restarts (I2). So every branch is detached.
func (m *manager) ExpectTakeovers() { m.detachesAll = m.server.MariaDB }

// prepare runs XA END and XA PREPARE. After an error with sent set, the branch may be or become prepared.
func (s *session) prepare(ctx context.Context) (sent bool, err error) {
	s.detach = s.m.detachesAll || s.m.sessions.count() >= s.m.options.MaxBranches
	if s.detach && s.m.server.MariaDB {
		if err := execOn(ctx, s.conn, "SET SESSION pseudo_slave_mode = 1"); err != nil {
			return false, err
		}
	}
	if err := execOn(ctx, s.conn, "XA END "+s.xid); err != nil {
		return false, err
	}
	if err := context.Cause(ctx); err != nil {
		return false, err
	}
	return true, s.finish(ctx, "XA PREPARE")
}

// finish runs XA PREPARE, XA COMMIT or XA ROLLBACK, even if ctx is done.
func (s *session) finish(ctx context.Context, verb string) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), finishTimeout)
	defer cancel()
	return execOn(ctx, s.conn, verb+" "+s.xid)
}

// abandon rolls back a branch that is not prepared, and closes the connection.
func (s *session) abandon() {
	if s.destroyed {
		return
	}
	_ = s.raw.guard.endWork() // the Work may have panicked
	if s.raw.guard.isBusy() { // the next statement would fail or wait
		s.kill()
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	// It fails if the branch has ended already, or the database has rolled it back after a deadlock.
	_ = execOn(ctx, s.conn, "XA END "+s.xid)
	if err := execOn(ctx, s.conn, "XA ROLLBACK "+s.xid); err != nil {
		s.kill()
		return
	}
	s.destroy()
}

// kill terminates the session on the server and closes the connection. Closing alone would not stop a statement.
func (s *session) kill() {
	defer s.destroy()
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
	defer cancel()
	// A restarted server may have given the id to an unrelated session (I6).
	if owner, _ := s.m.holderOf(ctx, s.m.lockName(s.branch)); owner == s.raw.session {
		_ = s.m.endSession(ctx, owner) // on failure, the next call for the branch retries
	}
}

// destroy closes the connection.
func (s *session) destroy() {
	s.destroyed = true
	_ = s.raw.driverConn.Close()
	// Close blocks until the Work has closed its rows, which may never happen.
	go func() { _ = s.conn.Close() }()
}

// sessions holds the branches that this process has prepared. Settling one needs no XA RECOVER, and no wait for the end
// of its session (I2).
//
// A branch keeps its session, by which the census finds whom it blocks. But in-doubt branches must not use up all
// connections, so a branch is detached instead if MaxBranches sessions are kept when it prepares. Those that prepare
// concurrently can double that number.
type sessions struct {
	mu   sync.Mutex                // guards the fields below
	all  map[resource.Ref]*session // nil for a detached branch; the map is nil after close
	open int                       // sessions in all
}

// keep stores the session of a prepared branch, or closes it if it is not to be kept.
func (s *sessions) keep(added *session) {
	s.drop(added.branch)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.all != nil && !added.detach {
		s.all[added.branch] = added
		s.open++
		return
	}
	added.destroy()
	if server := added.m.server; s.all != nil && (server.MariaDB || server.detaches) {
		s.all[added.branch] = nil
	}
}

// count returns the number of open sessions.
func (s *sessions) count() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.open
}

// remove removes branch. It returns its session, if any, and whether XA PREPARE had detached it.
func (s *sessions) remove(branch resource.Ref) (_ *session, detached bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	removed, known := s.all[branch]
	delete(s.all, branch)
	if removed != nil {
		s.open--
	}
	return removed, known && removed == nil
}

// drop removes branch and closes its session.
func (s *sessions) drop(branch resource.Ref) {
	if removed, _ := s.remove(branch); removed != nil {
		removed.destroy()
	}
}

func (s *sessions) has(branch resource.Ref) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, known := s.all[branch]
	return known
}

func (s *sessions) branches() []resource.Ref {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Keys(s.all))
}

func (s *sessions) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, kept := range s.all {
		if kept != nil {
			kept.destroy()
		}
	}
	s.all, s.open = nil, 0
}
