//go:build soak

package servers

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/ramdisk"
)

// TestXARecoverWhileSessionsEnd forces the race that docs/design/server-bugs.md describes under "Crash in XA RECOVER".
// The statement lists all XA transactions, and then reads each one without a lock, even if its session has ended and
// freed it. The test stalls the statement between the two steps, by not reading a result that exceeds the socket's buffer.
func TestXARecoverWhileSessionsEnd(t *testing.T) {
	if !strings.HasPrefix(*serverName, "mysql-") {
		t.Skip("only MySQL has this bug")
	}
	ramdisk.Use()
	db := startMySQL(t).(*innoDB)
	admin := db.connect("race")
	admin.exec("CREATE TABLE t (id INT AUTO_INCREMENT PRIMARY KEY)", "CREATE USER lister@localhost", "GRANT XA_RECOVER_ADMIN ON *.* TO lister@localhost")

	branches := 0
	prepare := func(s *session) {
		branches++
		xid := fmt.Sprintf("'%064d', '%064d'", branches, 0)
		s.exec("XA START "+xid, "INSERT INTO t VALUES ()", "XA END "+xid, "XA PREPARE "+xid)
	}
	for range 3000 {
		prepare(admin)
	}
	var running []*session
	for i := range 50 {
		running = append(running, db.connect("race"))
		running[i].exec(db.begin(fmt.Sprint("running", i))...)
	}

	// A Unix socket has a much smaller buffer than TCP.
	lister := newSession(t, "mysql", "lister@unix("+filepath.Join(db.Dir(), "socket")+")/", "SELECT CONNECTION_ID()")
	rows, err := lister.conn.QueryContext(t.Context(), "XA RECOVER CONVERT XID")
	must(t, err)
	defer rows.Close()
	has := func(condition string) bool {
		return len(admin.query("SELECT 1 FROM information_schema.processlist WHERE "+condition)) > 0
	}
	eventually.True(t, "XA RECOVER is stalled", func() bool { return has("id = " + lister.id + " AND state = 'Sending to client'") })

	// New branches reuse the memory of the sessions that have ended.
	for _, s := range running {
		s.close()
		eventually.True(t, "the session has ended", func() bool { return !has("id = " + s.id) })
	}
	for range running {
		s := db.connect("race")
		for range 10 {
			prepare(s)
		}
	}

	for rows.Next() {
	}
	survived := rows.Err() == nil && len(admin.query("XA RECOVER")) == branches
	if isFixed := db.series() == "9.7"; survived != isFixed {
		t.Errorf("MySQL %s has survived: %t. Correct this test and docs/design/server-bugs.md", db.version.Version, survived)
	}
}
