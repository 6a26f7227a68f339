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

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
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
	s.branch = branch
	s.xid = m.xid(branch)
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

// prepare runs XA END and XA PREPARE, which detaches the branch from the session (I2). After an error with sent set, the
// branch may be or become prepared.
func (s *session) prepare(ctx context.Context) (sent bool, err error) {
	if s.m.server.MariaDB {
		if err := execOn(ctx, s.conn, myschema.SQLDetachOnPrepare()); err != nil {
			return false, err
		}
	}
	if err := execOn(ctx, s.conn, "XA END "+s.xid); err != nil {
		return false, err
	}
	if err := context.Cause(ctx); err != nil {
		return false, err
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), finishTimeout)
	defer cancel()
	return true, execOn(ctx, s.conn, "XA PREPARE "+s.xid)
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

// destroy closes the connection. If the Work has left a statement running, that happens when the statement ends.
func (s *session) destroy() {
	s.destroyed = true
	if s.raw.guard.isBusy() {
		go s.close()
	} else {
		s.close()
	}
}

func (s *session) close() {
	// The driver is not safe for concurrent use, and database/sql closes the Work's abandoned rows on a goroutine of its
	// own. Raw takes the lock that serializes the two.
	_ = s.conn.Raw(func(any) error { return s.raw.Close() })

	// Close blocks until the Work has closed its rows, which may never happen.
	go func() { _ = s.conn.Close() }()
}

// branchSet is a set of branches that is safe for concurrent use.
type branchSet struct {
	mu  sync.Mutex // guards all
	all sqlbranch.Listing
}

func (s *branchSet) add(branch resource.Ref) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.all == nil {
		s.all = sqlbranch.Listing{}
	}
	s.all[branch] = time.Now()
}

// remove reports whether the set had branch.
func (s *branchSet) remove(branch resource.Ref) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, had := s.all[branch]
	delete(s.all, branch)
	return had
}

func (s *branchSet) has(branch resource.Ref) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, has := s.all[branch]
	return has
}

// among returns those of branches that the set has, each with the time when it was added.
func (s *branchSet) among(branches []resource.Ref) sqlbranch.Listing {
	s.mu.Lock()
	defer s.mu.Unlock()
	list := sqlbranch.Listing{}
	for _, branch := range branches {
		if added, has := s.all[branch]; has {
			list[branch] = added
		}
	}
	return list
}

func (s *branchSet) list() []resource.Ref {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Keys(s.all))
}

func (s *branchSet) clear() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.all = nil
}
