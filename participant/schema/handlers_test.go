package schema_test

import (
	"crypto/rand"
	"fmt"
	"strconv"
	"testing"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/mysql"
	"github.com/concordat-tx/concordat/participant/postgres"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

// beginWith returns the statement that begins a branch with a timeout of 20 s, as the present libraries do.
func (d *database) beginWith(run string, lockWait int, waits string) string {
	return d.beginAt("NULL", run, lockWait, waits)
}

func (d *database) beginAt(participant, run string, lockWait int, waits string) string {
	arguments := fmt.Sprintf("'%s', 20000, %d, false, %s", run, lockWait, participant)
	return either(d, fmt.Sprintf("CALL $.begin_branch(%s, 9, %d, '%s', 1800000000000)", arguments, int64(receipt.RunHash(run)), waits),
		fmt.Sprintf("CALL $.begin_branch_4(%s, '%s', 1800000000000)", arguments, waits))
}

func newRun() string { return "t:" + rand.Text()[:15] }

// lockTimeoutAfter returns the lock timeout of a branch in milliseconds.
func (d *database) lockTimeoutAfter(begin string) int {
	session := d.connect(d.name)
	d.do(session, either(d, []string{"BEGIN", begin}, []string{begin})...)
	defer d.do(session, either(d, "ROLLBACK", "CALL $.end_branch_2(false)"))

	milliseconds, err := strconv.Atoi(d.text(session, either(d, "SELECT setting FROM pg_settings WHERE name = 'lock_timeout'",
		"SELECT 1000 * LEAST(@@innodb_lock_wait_timeout, @@lock_wait_timeout)")))
	must(d, err)
	return milliseconds
}

// A handler could hide a lock timeout, so none may fire within the run unless the library can time it.
func TestLockTimeoutOfABranch(t *testing.T) {
	onBoth(t, func(d *database) {
		d.setUpAndServe()
		none := either(d, 0, 21000)
		for waits, want := range map[string]int{"long": none, "limited": none, "short": either(d, 10, none), "checked": either(d, 10, 1000)} {
			if got := d.lockTimeoutAfter(d.beginWith(newRun(), 10, waits)); got != want {
				d.Errorf("%s: the timeout is %d ms, want %d", waits, got, want)
			}
		}
	})
}

// A library of the previous release notices a hidden timeout only in a statement that has taken a second.
func TestLockTimeoutOfAPreviousLibrary(t *testing.T) {
	onBoth(t, func(d *database) {
		d.setUpAndServe()
		timeout := func(asked int) int {
			return d.lockTimeoutAfter(fmt.Sprintf("CALL $.begin_branch('%s', 60000, %d, false, NULL, %d)", newRun(), asked, oldestLibrary))
		}
		if short, long := timeout(10), timeout(5000); short < 1000 || short > 1500 || long != 5000 {
			d.Errorf("the timeouts are %d and %d ms", short, long)
		}
		d.mentions(d.try(d.app, "CALL $.check_slow_statement()"), either(d, "55P03", "1205"), "slow-statement")
	})
}

// tolerantCode returns a statement that creates the routine add_to_total, which ignores errors.
func tolerantCode(d *database) string {
	const update = "UPDATE item SET n = n + 1"
	return either(d, function("add_to_total", update+"; EXCEPTION WHEN OTHERS OR query_canceled THEN NULL"), procedure("add_to_total", "DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END; "+update))
}

// No library can time the triggers that a prepare or a commit runs. Only a prepare can be taken back after the run's timeout.
func TestLockTimeoutOfDeferredTriggers(t *testing.T) {
	d := newPostgres(t)
	d.do(d.app, "CREATE TABLE seen (timeout text)", triggerFunction("record", "INSERT INTO seen VALUES (current_setting('lock_timeout'))"),
		"CREATE CONSTRAINT TRIGGER record AFTER INSERT ON item INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION record()")
	a := d.setUpAndServe()

	for _, c := range []struct{ waits, own, inBranch string }{{"long", "0", "0"}, {"short", "0", "900ms"}, {"long", "7s", "7s"}, {"short", "7s", "900ms"}} {
		d.do(d.app, "DELETE FROM seen", "SET lock_timeout = '"+c.own+"'")
		d.do(d.app, "BEGIN", d.beginWith(newRun(), 900, c.waits), "INSERT INTO item VALUES (1)")
		d.do(d.app, "CALL $.save_settings('app.tenant', '')", "SET LOCAL app.tenant = 1", "SELECT $.restore_settings()")
		d.want(d.app, "SHOW lock_timeout", c.inBranch)
		d.do(d.app, "INSERT INTO item VALUES (1)", "CALL $.allow_one_phase_commit()", "COMMIT")
		d.want(d.app, "SELECT timeout FROM seen", c.own+"\n"+c.own)

		d.do(d.app, "DELETE FROM seen", "BEGIN", d.beginWith(newRun(), 900, c.waits), "INSERT INTO item VALUES (1)")
		branch, err := d.receipt(d.app, "SELECT $.name_branch(true)")
		must(d, err)
		d.do(d.app, "CALL $.mark_branch('p="+branch.Name+"', 0)", "PREPARE TRANSACTION '"+branch.Name+"'")
		d.commit(a, branch)
		want := c.own
		if want == "0" {
			want = fmt.Sprint(branch.Timeout.Milliseconds(), "ms")
		}
		d.want(d.app, "SELECT timeout::interval = '"+want+"' FROM seen", "true")
	}
}

func TestHandlerCannotHideTheLockWaitOfSubmittedSQL(t *testing.T) {
	onBoth(t, func(d *database) {
		d.do(d.app, "INSERT INTO item VALUES (0)")
		d.options.AgentUser = d.name
		must(d, d.setup())
		d.do(d.app, tolerantCode(d))

		var store postgres.Store
		var err error
		if d.isPostgres {
			store, err = postgres.Open(d.Context(), postgres.Options{Name: "p", DSN: d.dsn(d.name), Work: postgres.Statements})
		} else {
			store, err = mysql.Open(d.Context(), mysql.Options{Name: "p", DSN: d.dsn(d.name), Work: mysql.Statements})
		}
		must(d, err)
		defer store.Close()
		branchtest.Admit(d, store, branchtest.Binding)
		call := branchtest.SQL(either(d, "SELECT add_to_total()", "CALL add_to_total()"))

		d.do(d.root, "BEGIN", "UPDATE item SET n = n")
		branchtest.MustAbort(d, store, branchtest.Next(call), pb.Reason_CONFLICT, "lock wait")
		d.do(d.root, "ROLLBACK")

		// Slow work that waits for no lock is not mistaken for that.
		slow := branchtest.Next(branchtest.SQL(either(d, "SELECT pg_sleep(1.2)", "SELECT SLEEP(1.2)")), call)
		branchtest.MustRun(d, store, slow)
		d.want(d.root, "SELECT n FROM item", "1")
	})
}
