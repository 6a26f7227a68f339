package mysql

import (
	"context"
	"net"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/go-sql-driver/mysql"

	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// Each branch has a new connection. The server's status is slow to read, so that connection must not ask for it.
func TestBranchesDoNotReadTheServerStatus(t *testing.T) {
	const branches = 20
	dsn, _ := newDatabase(t)
	m := open(t, Options{DSN: dsn, Work: count})
	branchtest.Admit(t, m, branchtest.Binding)

	admin := mariaDB.Admin()
	mustExec(t, admin, "SET GLOBAL log_output = 'TABLE'", "TRUNCATE mysql.general_log", "SET GLOBAL general_log = ON")
	defer mustExec(t, admin, "SET GLOBAL general_log = OFF", "SET GLOBAL log_output = DEFAULT")
	for range branches {
		mustRun(t, m, branchtest.NextRaw("k"))
	}

	var sessions, reads int
	err := admin.QueryRowContext(t.Context(), `SELECT COUNT(DISTINCT thread_id), COALESCE(SUM(LOWER(CONVERT(argument USING utf8mb4)) LIKE '%global_status%'), 0)
		FROM mysql.general_log WHERE thread_id IN (SELECT thread_id FROM mysql.general_log WHERE argument LIKE 'XA START%')`).Scan(&sessions, &reads)
	must(t, err)
	if sessions != branches || reads != 0 {
		t.Errorf("%d sessions of branches have read the status %d times, want %d sessions and no read", sessions, reads, branches)
	}
}

// F2. A branch runs only on the admitted instance. A copy has the same data, including the row that names that instance.
func TestBranchRunsOnlyOnTheAdmittedInstance(t *testing.T) {
	var address atomic.Value // where new connections lead
	address.Store(mariaDB.Address())
	mysql.RegisterDialContext("movable", func(ctx context.Context, _ string) (net.Conn, error) {
		return dial(ctx, "tcp", address.Load().(string))
	})
	defer mysql.DeregisterDialContext("movable")

	dsn, db := newDatabase(t)
	m := open(t, Options{DSN: strings.Replace(dsn, "@tcp(", "@movable(", 1), Work: count})
	branchtest.Admit(t, m, branchtest.Binding)
	mustRefuseBranch := func(reached string) {
		t.Helper()
		_, err := m.Prepare(t.Context(), branchtest.NextRaw("k"))
		branchtest.MustBeTransient(t, err, "the DSN leads to instance "+reached)
	}

	// The server restarts, so the control connections end too. An instance's name has its start in whole seconds.
	eventually.True(t, "the server has run for a second", func() bool {
		var name string
		var uptime int
		must(t, db.QueryRowContext(t.Context(), "SHOW GLOBAL STATUS LIKE 'Uptime'").Scan(&name, &uptime))
		return uptime > 0
	})
	must(t, mariaDB.Stop())
	copied, err := mariaDB.Clone(t.Context())
	must(t, mariaDB.Restart(t.Context()))
	must(t, err)
	defer copied.Close()
	mustRefuseBranch(branchtest.Instance(t, m).GetName())

	branchtest.Admit(t, m, branchtest.Binding)
	mustRun(t, m, branchtest.NextRaw("k"))

	// The address moves to the copy, and the control connections stay with the admitted instance.
	address.Store(copied.Address())
	mustRefuseBranch(branchtest.Instance(t, m).GetName())

	address.Store(mariaDB.Address())
	mustRun(t, m, branchtest.NextRaw("k"))
	mustCount(t, db, "k", 2)
}
