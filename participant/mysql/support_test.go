package mysql

import (
	"database/sql"
	"fmt"
	"regexp"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

func onlyMariaDB(t *testing.T) {
	if mariaDB.IsMySQL() {
		t.Skip("MySQL does not have this bug")
	}
}

func TestSessionSurvivesItsBranches(t *testing.T) {
	testgroup.NewestMariaDB(t)
	t.Parallel()
	a := newApplication(t)
	mustExec(t, mariaDB.Admin(), fmt.Sprintf("GRANT CREATE TEMPORARY TABLES ON %s.* TO %[1]sapp@'127.0.0.1'", a.options.Name))
	c := a.conn()
	mustExec(t, c, "CREATE TEMPORARY TABLE kept SELECT 7 AS n", "DO GET_LOCK(DATABASE(), 0)")
	const state = "SELECT CONCAT_WS(' ', CONNECTION_ID(), IS_USED_LOCK(DATABASE()), CURRENT_USER(), n) FROM kept"
	before := text(t, c, state)

	for range 3 {
		b := a.start(c)
		mustExec(t, c, prepareSteps(b, false)...)
		if after := text(t, c, state); after != before {
			t.Fatalf("the session had the id, lock, user and row %s, and now has %s", before, after)
		}
		a.mustSettle(done, commitOf(b))
	}
	if locks := text(t, c, "SELECT RELEASE_ALL_LOCKS()"); locks != "1" {
		t.Errorf("the session has %s locks, want only its own", locks)
	}
}

func TestSessionCannotAssumeAnotherID(t *testing.T) {
	testgroup.NewestMariaDB(t)
	onlyMariaDB(t)
	t.Parallel()
	a := newApplication(t)
	victim, attacker := a.conn(), a.conn()
	mustExec(t, victim, "DO GET_LOCK('of the victim', 0)")
	own := text(t, attacker, "SELECT CONNECTION_ID()")

	for _, lock := range []string{"'of the victim'", "'free'", "''", "NULL"} {
		mustExec(t, attacker, "CALL concordat_restore_connection_id("+lock+")")
		if id := text(t, attacker, "SELECT CONNECTION_ID()"); id != own {
			t.Errorf("with the lock %s, session %s has got the id %s", lock, own, id)
		}
	}
	if err := execOn(t.Context(), attacker, "SET pseudo_thread_id = 1"); errorNumber(err) != errPrivilegeDenied {
		t.Errorf("the application may set its id: %v", err)
	}
}

// If such a table is dropped before the commit, MariaDB writes to freed memory (MDEV-35046). Whether it then crashes is a
// matter of chance, so the test asserts the refusal.
func TestTemporaryTablesCannotOutliveABranch(t *testing.T) {
	testgroup.NewestMariaDB(t)
	onlyMariaDB(t)
	t.Parallel()
	a := newApplication(t)
	const create = "CREATE TEMPORARY TABLE scratch (n INT); INSERT INTO scratch VALUES (1);"
	mustExec(t, connect(t, a.options.DSN),
		"CREATE PROCEDURE leaves() BEGIN DROP TEMPORARY TABLE IF EXISTS scratch; "+create+" END",
		"CREATE PROCEDURE cleans_up() BEGIN "+create+" DROP TEMPORARY TABLE scratch; END")
	listsTemporaryTables := a.m.server.Series() != "10.11"

	for statement, isAllowed := range map[string]bool{"CALL leaves()": false, "CALL cleans_up()": listsTemporaryTables} {
		t.Run(statement, func(t *testing.T) {
			c, err := connect(t, a.options.DSN).Conn(t.Context())
			must(t, err)
			defer discard(c)
			b := a.start(c)
			mustExec(t, c, statement)

			if isAllowed {
				mustExec(t, c, prepareSteps(b, false)...)
				a.mustSettle(done, commitOf(b))
				mustRun(t, a.m, next(plain(statement)))
				return
			}
			mustSignal(t, execOn(t.Context(), c, qualify(c, "CALL concordat_mark_branch_2(0)")), "YC004", "temporary table")
			mustExec(t, c, rollbackSteps(b)...)
			mustAbort(t, a.m, next(plain(statement)), pb.Reason_UNSUPPORTED, "temporary table")
		})
	}
}

// The check for temporary tables sets a savepoint, which Aria does not support.
func TestSessionMayReadOtherEngines(t *testing.T) {
	testgroup.NewestMariaDB(t)
	t.Parallel()
	a := newApplication(t)
	c := a.conn()
	for _, engine := range either([]string{"Aria", "MyISAM", "MEMORY"}, []string{"MyISAM", "MEMORY"}) {
		mustExec(t, connect(t, a.options.DSN), "CREATE TABLE in_"+engine+" (n int) ENGINE="+engine, "INSERT INTO in_"+engine+" VALUES (1)")
		b := a.start(c)
		mustExec(t, c, "SELECT n FROM in_"+engine)
		mustExec(t, c, prepareSteps(b, false)...)
		a.mustSettle(done, commitOf(b))
		mustCount(t, a.db, b.ID, 1)
	}
}

func TestUnsupportedMode(t *testing.T) {
	testgroup.NewestMariaDB(t)
	a := newApplication(t)
	if !a.m.server.CopiesTablesOnline() {
		t.Skip("this server locks a table while it copies it")
	}
	admin := mariaDB.Admin()
	defer mustExec(t, admin, "SET GLOBAL old_mode = '"+text(t, admin, "SELECT @@GLOBAL.old_mode")+"'")

	used := a.conn() // a pooled session must notice the change too
	mustExec(t, used, rollbackSteps(a.start(used))...)

	a.makeUnsupported(used, "SET GLOBAL old_mode = DEFAULT", "LOCK_ALTER_TABLE_COPY")

	refusal := fmt.Sprint(mariaDB.Setup(t.Context(), a.options.Name, schema.Options{AgentUser: a.options.Name}))
	advice := regexp.MustCompile(`SET GLOBAL old_mode = 'UTF8_IS_UTF8MB3,.*?'`).FindString(refusal)
	if advice == "" {
		t.Fatalf("setup does not refuse the server's defaults, or drops its other modes: %s", refusal)
	}
	mustExec(t, admin, advice)
	a.mustResume(used)
}

func TestUnsupportedSeries(t *testing.T) {
	testgroup.NewestMariaDB(t)
	onlyMariaDB(t)
	t.Parallel()
	a := newApplication(t)
	c := a.conn()

	a.makeUnsupported(c, "DELETE FROM "+a.m.server.Table("concordat_allowed"), "MariaDB")

	must(t, mariaDB.Setup(t.Context(), a.options.Name, schema.Options{AgentUser: a.options.Name}))
	a.mustResume(c)
}

// makeUnsupported runs an administrator's statement while branches are prepared. A restarted agent must settle those,
// and new branches must be refused for the reason.
func (a *application) makeUnsupported(c *sql.Conn, statement, reason string) {
	a.Helper()
	interactive := a.prepare()
	submitted := next(plain("INSERT INTO counts VALUES ('submitted', 1)"))
	mustPrepare(a, a.m, submitted)

	mustExec(a, mariaDB.Admin(), statement)
	must(a, a.m.Close())
	a.m = open(a, a.options)
	branchtest.Admit(a, a.m, branchtest.Binding)

	_, err := begin(c, newRun(), false)
	mustSignal(a, err, "YC002", reason)
	mustAbort(a, a.m, next(plain("SELECT 1")), pb.Reason_UNSUPPORTED, reason)
	if problem, err := a.m.CheckSupport(a.Context()); !strings.Contains(problem, reason) {
		a.Errorf("CheckSupport = %q, %v", problem, err)
	}

	mustPrepare(a, a.m, submitted) // a vote is never withdrawn
	mustSettle(a, a.m.Commit, submitted, done)
	a.mustSettle(done, commitOf(interactive))
	mustCount(a, a.db, "submitted", 1)
	mustCount(a, a.db, interactive.ID, 1)
}

func (a *application) mustResume(c *sql.Conn) {
	a.Helper()
	b := a.start(c)
	mustExec(a, c, prepareSteps(b, false)...)
	a.mustSettle(done, commitOf(b))
	mustRun(a, a.m, next(plain("SELECT 1")))

	if problem, err := a.m.CheckSupport(a.Context()); problem != "" || err != nil {
		a.Errorf("CheckSupport = %q, %v", problem, err)
	}
}
