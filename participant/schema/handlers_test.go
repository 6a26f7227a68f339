package schema_test

import (
	"crypto/rand"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/mysql"
	"github.com/concordat-tx/concordat/participant/postgres"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

func TestHandlersThatHideALockTimeout(t *testing.T) {
	onBoth(t, func(d *database) {
		harmless := either(d, []string{
			"DELETE FROM item; EXCEPTION WHEN unique_violation THEN NULL",
			"DELETE FROM item; EXCEPTION WHEN OTHERS THEN RAISE",
			"DELETE FROM item; EXCEPTION WHEN OTHERS THEN RAISE WARNING 'failed; if %', SQLERRM; RAISE",
			"DELETE FROM item; EXCEPTION WHEN unique_violation THEN NULL; WHEN OTHERS THEN RAISE EXCEPTION 'failed: %', SQLERRM",
			"DELETE FROM item; EXCEPTION WHEN OTHERS THEN RAISE 'failed'",
			"DELETE FROM item; -- EXCEPTION WHEN OTHERS THEN NULL;\n NULL",
			"PERFORM 'from'::integer, CAST('1' AS numeric(4, 2)); EXCEPTION WHEN division_by_zero THEN RETURN; WHEN OTHERS THEN NULL",
			"DELETE FROM item; DECLARE t text; BEGIN SELECT current_setting('a.b') INTO t; IF NOT (t = '') THEN t := to_timestamp(t, 'YYYY'); END IF; EXCEPTION WHEN OTHERS THEN NULL; END",
		}, []string{
			"DECLARE CONTINUE HANDLER FOR NOT FOUND, 1062, SQLWARNING DO 1; DO 1",
			"DECLARE EXIT HANDLER FOR SQLEXCEPTION RESIGNAL; DO 1",
			"DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN DO 1; RESIGNAL; END; DO 1",
			"DECLARE duplicate CONDITION FOR 1062; DECLARE CONTINUE HANDLER FOR duplicate DO 1; DO 1",
		})
		hiding := either(d, []string{
			"DELETE FROM item; EXCEPTION WHEN OTHERS THEN NULL",
			"DELETE FROM item; exception when others then raise warning 'failed: %', SQLERRM",
			"DELETE FROM item; EXCEPTION WHEN unique_violation OR lock_not_available THEN RETURN",
			"DELETE FROM item; EXCEPTION WHEN SQLSTATE '55P03' THEN NULL; WHEN OTHERS THEN RAISE",
			"DELETE FROM item; EXCEPTION WHEN unique_violation THEN WHEN OTHERS THEN NULL",
			"DELETE FROM item; EXCEPTION WHEN OTHERS THEN IF SQLSTATE = '23505' THEN NULL; RAISE; END IF",
			"BEGIN DELETE FROM item; EXCEPTION WHEN OTHERS THEN NULL; END; RAISE 'failed'",
			"DELETE FROM item; EXCEPTION WHEN read_only_sql_transaction THEN NULL",
			"PERFORM n FROM item; EXCEPTION WHEN OTHERS THEN NULL",
			"PERFORM (TABLE item); EXCEPTION WHEN OTHERS THEN NULL",
			"PERFORM coalesce(other.lower('a')); EXCEPTION WHEN OTHERS THEN NULL",
			`PERFORM "lower"('a'); EXCEPTION WHEN OTHERS THEN NULL`,
			"IF true THEN UPDATE item SET n = 1; END IF; EXCEPTION WHEN OTHERS THEN NULL",
			"UPDATE item SET n = 1; BEGIN NULL; END; EXCEPTION WHEN OTHERS THEN NULL",
			"UPDATE item SET n = 1; RAISE NOTICE '; begin null'; EXCEPTION WHEN OTHERS THEN NULL",
		}, []string{
			"DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END; SIGNAL SQLSTATE '45000'",
			"DECLARE CONTINUE HANDLER FOR NOT FOUND, SQLEXCEPTION SET @failed = 1; SIGNAL SQLSTATE '45000'",
			"DECLARE EXIT HANDLER FOR 1205 DO 1; DO 1",
			"DECLARE EXIT HANDLER FOR SQLSTATE VALUE 'HY000' DO 1; DO 1",
			"DECLARE busy CONDITION FOR 1205; DECLARE EXIT HANDLER FOR busy DO 1; DO 1",
			"DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN IF @strict THEN DO 1; RESIGNAL; END IF; END; DO 1",
		})

		create := either(d, function, procedure)
		for i, body := range harmless {
			d.do(d.root, create(fmt.Sprint("harmless", i), body))
		}
		must(d, d.setup())
		d.do(d.app, "CALL $.check_slow_statement()")

		var objects []string
		for i, body := range hiding {
			d.do(d.root, create(fmt.Sprint("hiding", i), body))
			objects = append(objects, fmt.Sprintf(either(d, "function public.hiding%d()", "procedure hiding%d"), i))
		}
		slices.Sort(objects)
		wantPages(d.T, schema.Findings{d.wantFinding(d.checkAs(d.adminUser), schema.ErrorHandlers.Subject, schema.Refused, strings.Join(objects, ", "))})
		must(d, d.setup())
		d.mentions(d.try(d.app, "CALL $.check_slow_statement()"), either(d, "55P03", "1205"), "error handler")

		for _, object := range objects {
			d.do(d.root, "DROP "+object)
		}
		must(d, d.setup())
		d.do(d.app, "CALL $.check_slow_statement()")
	})
}

// A library notices a hidden timeout only by its length.
func TestLockTimeoutBesideHandlers(t *testing.T) {
	onBoth(t, func(d *database) {
		d.setUpAndServe()
		timeout := func(asked int) (milliseconds int) {
			session := d.connect(d.name)
			begin := fmt.Sprintf("CALL $.begin_branch('t:%s', 60000, %d, false, NULL, %d)", rand.Text()[:15], asked, oldestLibrary)
			d.do(session, either(d, []string{"BEGIN", begin}, []string{begin})...)
			defer d.do(session, either(d, "ROLLBACK", "CALL $.end_branch(true)"))

			milliseconds, err := strconv.Atoi(d.text(session, either(d, "SELECT setting FROM pg_settings WHERE name = 'lock_timeout'", "SELECT 1000 * @@innodb_lock_wait_timeout")))
			must(d, err)
			return milliseconds
		}
		if got := timeout(10); got > 10 && (d.isPostgres || !myServer.IsMySQL()) {
			d.Errorf("without handlers, the timeout is %d ms", got)
		}

		d.do(d.root, tolerantCode(d))
		must(d, d.setup())
		if short, long := timeout(10), timeout(5000); short < 1000 || short > 1500 || long != 5000 {
			d.Errorf("the timeouts are %d and %d ms", short, long)
		}
	})
}

// tolerantCode returns a statement that creates the routine add_to_total, which ignores errors.
func tolerantCode(d *database) string {
	const update = "UPDATE item SET n = n + 1"
	return either(d, function("add_to_total", update+"; EXCEPTION WHEN OTHERS THEN NULL"), procedure("add_to_total", "DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END; "+update))
}

// No library can time the triggers that a prepare or a commit runs.
func TestDeferredTriggersHaveNoLockTimeoutBesideHandlers(t *testing.T) {
	d := newPostgres(t)
	d.do(d.app, "CREATE TABLE seen (timeout text)", triggerFunction("record", "INSERT INTO seen VALUES (current_setting('lock_timeout'))"),
		"CREATE CONSTRAINT TRIGGER record AFTER INSERT ON item INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION record()")
	a := d.setUpAndServe()

	for _, want := range []string{"5s", "0"} {
		d.commit(a, d.prepare())
		d.do(d.app, "BEGIN", beginBranch(oldestLibrary), "INSERT INTO item VALUES (1)", "CALL $.save_settings('app.tenant', '')", "SET LOCAL app.tenant = 1", "SELECT $.restore_settings()")
		d.want(d.app, "SHOW lock_timeout", "5s")
		d.do(d.app, "INSERT INTO item VALUES (1)", "CALL $.allow_one_phase_commit()", "COMMIT")
		d.want(d.app, "SELECT timeout FROM seen", strings.Join(slices.Repeat([]string{want}, 3), "\n"))

		d.do(d.app, "DELETE FROM seen", strings.Replace(tolerantCode(d), "CREATE", "CREATE OR REPLACE", 1))
		must(d, d.setup())
	}
}

func TestHandlerCannotHideTheLockWaitOfSubmittedSQL(t *testing.T) {
	onBoth(t, func(d *database) {
		d.do(d.app, "INSERT INTO item VALUES (0)", tolerantCode(d))
		d.options.AgentUser = d.name
		must(d, d.setup())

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
