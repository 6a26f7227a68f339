//go:build soak

package servers

import (
	"fmt"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/ramdisk"
)

// These tests force the races that docs/design/server-bugs.md describes under "Crash in XA RECOVER". The statement lists
// all XA transactions, and then reads each one without a lock, even if its session has ended and freed it.

// race is a server with so many prepared transactions that their list exceeds a socket's buffer.
type race struct {
	*innoDB
	admin    *session
	branches int
}

func newRace(t *testing.T) *race {
	if !strings.HasPrefix(*serverName, "mysql-") {
		t.Skip("only MySQL has this bug")
	}
	ramdisk.Use()
	r := &race{innoDB: startMySQL(t).(*innoDB)}
	r.admin = r.connect("race")
	r.admin.exec("CREATE TABLE t (id INT AUTO_INCREMENT PRIMARY KEY)", "CREATE USER lister@localhost", "GRANT XA_RECOVER_ADMIN ON *.* TO lister@localhost")
	for range 3000 {
		r.prepare(r.admin)
	}
	return r
}

func (r *race) prepare(s *session) {
	r.branches++
	xid := fmt.Sprintf("'%064d', '%064d'", r.branches, 0)
	s.exec("XA START "+xid, "INSERT INTO t VALUES ()", "XA END "+xid, "XA PREPARE "+xid)
}

func (r *race) has(condition string) bool {
	return len(r.admin.query("SELECT 1 FROM information_schema.processlist WHERE "+condition)) > 0
}

// newLister connects by a Unix socket, which has a much smaller buffer than TCP.
func (r *race) newLister() *session {
	return newSession(r.t, "mysql", "lister@unix("+filepath.Join(r.Dir(), "socket")+")/", "SELECT CONNECTION_ID()")
}

// stall stops XA RECOVER between its two steps, by not reading its result. finish reads that.
func (r *race) stall(lister *session) (finish func() error) {
	rows, err := lister.conn.QueryContext(r.t.Context(), "XA RECOVER CONVERT XID")
	must(r.t, err)
	eventually.True(r.t, "XA RECOVER is stalled", func() bool { return r.has("id = " + lister.id + " AND state = 'Sending to client'") })
	return func() error {
		for rows.Next() {
		}
		return rows.Err()
	}
}

// reuseMemory begins branches that take the memory of the sessions that have ended.
func (r *race) reuseMemory() {
	for range 50 {
		s := r.connect("race")
		for range 10 {
			r.prepare(s)
		}
	}
}

func (r *race) beginBranches() (running []*session) {
	for i := range 50 {
		running = append(running, r.connect("race"))
		running[i].exec(r.begin(fmt.Sprint("running", i))...)
	}
	return running
}

func TestXARecoverWhileSessionsEnd(t *testing.T) {
	r := newRace(t)
	running := r.beginBranches()
	finish := r.stall(r.newLister())
	for _, s := range running {
		s.close()
		eventually.True(t, "the session has ended", func() bool { return !r.has("id = " + s.id) })
	}
	r.reuseMemory()

	survived := finish() == nil && len(r.admin.query("XA RECOVER")) == r.branches
	if isFixed := r.series() == "9.7"; survived != isFixed {
		t.Errorf("MySQL %s has survived: %t. Correct this test and docs/design/server-bugs.md", r.version.Version, survived)
	}
}

func TestKillWaitsForXARecover(t *testing.T) {
	r := newRace(t)
	running, lister := r.beginBranches(), r.newLister()
	var killers []*session
	for range running {
		killers = append(killers, r.connect("race"))
	}

	var kills errgroup.Group
	must(t, r.version.WithoutKills(t.Context(), lister.conn, func() error {
		finish := r.stall(lister)
		for i, s := range running {
			kills.Go(func() error {
				id, _ := strconv.ParseUint(s.id, 10, 64)
				_, err := r.version.Kill(t.Context(), killers[i].conn, id, s.id)
				return err
			})
			eventually.True(t, "the KILL waits", func() bool { return r.has("id = " + killers[i].id + " AND state = 'User lock'") })
		}
		return finish()
	}))

	must(t, kills.Wait())
	r.reuseMemory()
	if listed := len(r.admin.query("XA RECOVER")); listed != r.branches {
		t.Errorf("%d of %d branches are listed", listed, r.branches)
	}
}

func TestXARecoverDuringACommit(t *testing.T) {
	for name, isOwnSession := range map[string]bool{"by the session that has prepared": true, "by a session without XA START": false} {
		t.Run(name, func(t *testing.T) {
			r := newRace(t)
			if r.series() != "8.4" {
				t.Skip("the order is forced only for MySQL 8.4")
			}
			preparer, committer := r.connect("race"), r.connect("race")
			if isOwnSession {
				committer = preparer
			}
			preparer.exec("XA START 'x'", "INSERT INTO t VALUES ()", "XA END 'x'")
			finish := r.stall(r.newLister())
			preparer.exec("XA PREPARE 'x'")

			r.admin.exec("SET GLOBAL binlog_group_commit_sync_delay = 1000000")
			var commit errgroup.Group
			commit.Go(func() error { return committer.try("XA COMMIT 'x'") })
			eventually.True(t, "the commit waits", func() bool {
				return r.has("id = " + committer.id + " AND PS_THREAD_ID(id) IN (SELECT thread_id FROM performance_schema.events_statements_current" +
					" WHERE event_name = 'statement/sql/xa_commit' AND timer_wait > 2e11)")
			})
			must(t, finish())
			must(t, commit.Wait())
			r.admin.exec("SET GLOBAL binlog_group_commit_sync_delay = 0")

			// The session's destructor runs after it has left the process list, and before its thread takes another session.
			preparer.close()
			var err error
			eventually.True(t, "the session's thread is free, or the server is gone", func() bool {
				var cached int
				err = r.admin.conn.QueryRowContext(t.Context(), "SELECT variable_value FROM performance_schema.global_status WHERE variable_name = 'Threads_cached'").Scan(&cached)
				return err != nil || cached > 0
			})
			if hasCrashed := err != nil; hasCrashed != isOwnSession {
				t.Errorf("MySQL %s has crashed: %t. Correct this test and docs/design/server-bugs.md", r.version.Version, hasCrashed)
			}
		})
	}
}
