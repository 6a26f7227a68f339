package e2e

import (
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/document"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/skip"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

var checkLimit = flag.Duration("check-rollback", 0, "how long a check of a million rows may take; 0 skips that measurement")

// launchCheck starts check-rollback in a shell that has loaded dev's variables. It does not wait for background work.
func (d *dev) launchCheck(command []string, flags ...string) *localcluster.Process {
	d.t.Helper()
	args := slices.Concat([]string{"dev", "check-rollback", "--wait", "0s"}, flags, []string{"--"}, command)
	env := append(d.variables(), "CONCORDAT_NODES="+d.Nodes, "CONCORDAT_OPERATOR_CREDENTIALS="+d.OperatorCredentials)
	p := localcluster.NewProcess("check", cluster.Program("concordat"), d.t.TempDir(), args, env)
	must(d.t, p.Start())
	d.t.Cleanup(func() { _ = p.Kill() }) // fails if the process has exited
	return p
}

// check runs check-rollback, and returns its output with single spaces between the columns.
func (d *dev) check(status int, command []string, flags ...string) string {
	d.t.Helper()
	return singleSpaced(expectStatus(d.t, d.launchCheck(command, flags...), status))
}

func singleSpaced(text string) string { return regexp.MustCompile(` +`).ReplaceAllString(text, " ") }

func (s shop) execute(t *testing.T, statements ...string) {
	t.Helper()
	for _, statement := range statements {
		execute(t, s.admin, statement)
	}
}

func TestCheckRollback(t *testing.T) {
	testgroup.MySQL(t)
	eachShop(t, func(t *testing.T, s shop) {
		owner := openDatabase(t, s.driver, s.dsn)
		execute(t, owner, "CREATE TABLE stock (item int, quantity int, note text, weight float4)")
		execute(t, owner, "INSERT INTO stock VALUES (1, 10, NULL, 1), (2, 20, NULL, 1), (3, 30, NULL, 1)")
		shared := startDev(t, t.TempDir(), s.flag, "shop="+s.dsn, "--kv", "store")

		run := func(name string, test func(*testing.T, *dev, shop)) {
			t.Run(name, func(t *testing.T) {
				d := *shared
				d.t = t
				test(t, &d, s)
			})
		}
		run("passes", checkPasses)
		run("escapes", checkFindsEscapes)
		run("nothing checked", checkNeedsSomethingToCheck)
		run("undone writes", checkFindsUndoneWrites)
		run("maintenance", checkIgnoresMaintenance)
		run("blind spots", checkNamesBlindSpots)
		if s.driver == "mysql" {
			run("caller gives up", checkNeedsAWaitingCaller)
			run("tables", checkMySQLTables)
			return
		}
		run("tables", checkPostgresTables)
		run("transactions", checkCountsTransactions)
		run("background work", checkWaitsForBackgroundWork)
		run("lifetime", checkLifetime)
	})
}

func checkPasses(t *testing.T, d *dev, s shop) {
	out := d.check(0, s.leaky("transaction", "DELETE FROM stock"))
	expectAll(t, out, "'concordat dev check-rollback' is running", "exited with status 1", "/"+s.name+" 2 3 -", "place an order shop",
		"only after a successful commit", "later than --wait", "PASSED: 1 transaction rolled back, no table changed.")
	if strings.Count(out, "the function runs") != 1 || strings.Contains(out, "Never reached") {
		t.Errorf("the transaction was retried, or is listed twice:\n%s", out)
	}
	s.expectNothingPrepared(t)

	// As a CLUSTER_ERROR, the rollback would count towards the alert outage.
	expectAll(t, d.operate("tx", "list", "--failed", "-o", "jsonl"), "CANCELED")

	out = d.check(0, s.leaky("unwrapped-pool", "UPDATE stock SET note = 'seen' WHERE item = 3"), "--ignore", "shop:sto*,typo")
	expectAll(t, out, " 1 0 stock", "--ignore typo matches no table")
}

// The check cannot see a write to another database, so a pass must say that the schema allows one.
func checkNamesBlindSpots(t *testing.T, d *dev, s shop) {
	create, drop, want := []string{"CREATE EXTENSION dblink"}, "DROP EXTENSION dblink", "remote calls: extension dblink"
	if s.driver == "mysql" {
		logs := s.name + "_logs"
		create = []string{
			"CREATE DATABASE " + logs, "CREATE TABLE " + logs + ".audit (a int) ENGINE=MyISAM",
			"CREATE TRIGGER audit AFTER DELETE ON stock FOR EACH ROW INSERT INTO " + logs + ".audit VALUES (1)",
		}
		drop = "DROP TRIGGER audit"
		want = "the tables of " + logs // dev has the application's account
	}
	s.execute(t, create...)
	defer s.execute(t, drop)

	expectAll(t, d.check(0, s.leaky("transaction", "SELECT 1")), "This could hide an escaped write in shop", want,
		"PASSED: 1 transaction rolled back, no table changed, but 1 finding could hide an escaped write.")
}

func checkFindsEscapes(t *testing.T, d *dev, s shop) {
	for _, c := range []struct{ path, statement, want string }{
		{"unwrapped-pool", "INSERT INTO stock (item) VALUES (4), (4)", "stock 2 rows inserted"},
		{"unwrapped-client", "UPDATE stock SET quantity = 29 WHERE item = 3", "stock updated: quantity"},
		{"other-thread", "DELETE FROM stock WHERE item = 4", "stock 2 rows deleted"},
		// A careless checksum would miss these.
		{"unwrapped-pool", "UPDATE stock SET note = '', weight = 1.0000001 WHERE item = 1", "stock updated: note, weight"},
		{"unwrapped-pool", "UPDATE stock SET quantity = 30 - quantity WHERE item < 3", "stock updated"},

		{"unwrapped-pool", "CREATE TABLE extra (a int)", "extra table created"},
		{"unwrapped-pool", "ALTER TABLE extra ADD b int", "extra table altered"},
		{"unwrapped-pool", "DROP TABLE extra", "extra table dropped"},
	} {
		expectAll(t, d.check(1, s.leaky(c.path, c.statement)), "shop "+c.want+"\n", "A transaction included shop", "FAILED: 1 transaction rolled back, 1 table changed.")
	}
}

func checkNeedsSomethingToCheck(t *testing.T, d *dev, s shop) {
	expectAll(t, d.check(1, []string{"true"}), "INCONCLUSIVE: no transaction rolled back (expected 1), no table changed.")
	expectAll(t, d.check(1, s.leaky("transaction", "no SQL")), "Never reached the commit", "1 transaction not checked to the end.", "No transaction tried to commit")
	expectAll(t, d.check(1, s.leaky("one-phase", "SELECT 1")), "shop orders 1 row inserted", "one-phase commit", "no transaction rolled back")
	expectAll(t, d.check(1, s.leaky("transaction", "SELECT 1"), "--ignore", "*"), "no table to check")
}

func withVariable(variable string, command []string) []string {
	return append([]string{"env", variable}, command...)
}

// inOrder returns a command that runs several, whatever their statuses are.
func inOrder(commands ...[]string) []string {
	var script string
	var args []string
	for _, command := range commands {
		for _, arg := range command {
			args = append(args, arg)
			script += fmt.Sprintf(`"${%d}" `, len(args))
		}
		script += "\n"
	}
	return append([]string{"sh", "-c", script, "sh"}, args...)
}

// The check's own error makes the application compensate for its escaped write.
func checkFindsUndoneWrites(t *testing.T, d *dev, s shop) {
	execute(t, openDatabase(t, s.driver, s.dsn), "CREATE TABLE uploads (n int)")
	defer s.execute(t, "DROP TABLE uploads")

	for _, c := range []struct{ write, undo, want string }{
		{"INSERT INTO stock (item) VALUES (9)", "DELETE FROM stock WHERE item = 9", "stock 1 row inserted"},
		{"UPDATE stock SET quantity = quantity - 1", "UPDATE stock SET quantity = quantity + 1", "stock updated: quantity"},
		{"INSERT INTO uploads VALUES (1)", "TRUNCATE uploads", "uploads 1 row inserted"},
	} {
		out := d.check(1, withVariable("UNDO="+c.undo, s.leaky("unwrapped-pool", c.write)))
		expectAll(t, out, "shop "+c.want+" (undone after the commit request)", "FAILED: 1 transaction rolled back, 1 table changed.")
	}
}

func checkIgnoresMaintenance(_ *testing.T, d *dev, s shop) {
	rewrite := map[string]string{"pgx": "VACUUM (FULL, FREEZE) stock", "mysql": "OPTIMIZE TABLE stock"}[s.driver]
	d.check(0, withVariable("UNDO="+rewrite, s.leaky("unwrapped-pool", rewrite)))

	const lockRows = "SELECT * FROM stock FOR UPDATE"
	d.check(0, withVariable("UNDO="+lockRows, s.leaky("transaction", lockRows)))
	if s.driver == "pgx" {
		d.check(0, s.leaky("transaction", "TRUNCATE stock")) // nobody can read the table until the rollback
	}
}

// A table lock delays the snapshot, and the caller cancels its commit meanwhile.
func checkNeedsAWaitingCaller(t *testing.T, d *dev, s shop) {
	printPID := []string{"sh", "-c", `echo "pid $$."; exec "$@"`, "sh"}
	check := d.launchCheck(append(printPID, s.leaky("locking-session", "LOCK TABLES stock WRITE")...))
	eventually.True(t, "the snapshot waits", func() bool {
		return queryValue(t, s.admin, "SELECT count(*) FROM information_schema.processlist WHERE state LIKE 'Waiting for table%'") != "0"
	})

	must(t, syscall.Kill(printedPID(t, check.Tail(1<<20)), syscall.SIGUSR1))
	expectAll(t, expectStatus(t, check, 1), "its caller stopped waiting", "INCONCLUSIVE: 1 transaction rolled back, no table changed, 1 transaction not checked")
	s.expectNothingPrepared(t)
}

func checkCountsTransactions(t *testing.T, d *dev, s shop) {
	const insert = "INSERT INTO orders VALUES (2)"
	correct, failing := s.leaky("transaction", insert), s.leaky("transaction", "no SQL")

	t.Log("a transaction function starts on another thread")
	out := d.check(1, s.leaky("second-transaction", insert))
	expectAll(t, out, "context was probably lost", "FAILED: 2 transactions rolled back (expected 1), no table changed.")
	if strings.Index(out, "--transactions") < strings.Index(out, "another thread") {
		t.Errorf("the flag must come last:\n%s", out)
	}

	t.Log("both transactions have the same name and idempotency key")
	out = d.check(1, withVariable("ID=order-0", s.leaky("second-transaction", insert)))
	expectAll(t, out, "share the idempotency key order-0", "INCONCLUSIVE")

	t.Log("the number is exact")
	d.check(0, inOrder(correct, correct), "--transactions", "2")
	expectAll(t, d.check(1, correct, "--transactions", "2"), "only 1 of 2", "INCONCLUSIVE")

	t.Log("a transaction never reaches its commit")
	for _, unfinished := range [][]string{failing, s.leaky("crash", insert)} {
		expectAll(t, d.check(1, inOrder(correct, unfinished)), "context was probably lost", "INCONCLUSIVE", "1 transaction not checked to the end")
	}

	t.Log("retries are one transaction, and the branch of the earlier crash is none")
	out = d.check(0, s.leaky("first-run", "DO 'BEGIN RAISE serialization_failure; END'"))
	expectAll(t, out, "the function runs\nthe function runs\n")
	d.check(0, withVariable("ID=order-1", inOrder(failing, correct, correct)))
}

func checkMySQLTables(t *testing.T, d *dev, s shop) {
	s.execute(t, "CREATE TABLE visits (n int, hidden int INVISIBLE) ENGINE = MyISAM", "INSERT INTO visits VALUES (1), (2)",
		"CREATE TABLE `odd ``name` (id int AUTO_INCREMENT PRIMARY KEY)")
	expectAll(t, d.check(1, s.leaky("transaction", "UPDATE visits SET hidden = 1")), "shop visits updated: hidden", "uses MyISAM")
	undone := withVariable("UNDO=UPDATE visits SET hidden = 1", s.leaky("transaction", "UPDATE visits SET hidden = 3"))
	expectAll(t, d.check(1, undone), "shop visits updated: hidden (undone")
	s.execute(t, "ALTER TABLE visits ENGINE = InnoDB")
	d.check(0, s.leaky("transaction", "UPDATE visits SET hidden = 2"))

	t.Log("sequences do not count")
	next := "NULL"
	if !*useMySQL {
		s.execute(t, "CREATE SEQUENCE numbers NOCACHE")
		next = "NEXTVAL(numbers)"
	}
	insert := s.leaky("transaction", "INSERT INTO `odd ``name` VALUES ("+next+")")
	d.check(0, insert)

	t.Log("a setting hides no row")
	s.execute(t, "SET GLOBAL sql_select_limit = 1")
	expectAll(t, d.check(1, []string{"true"}), "/"+s.name+" 4 6 -")
	s.execute(t, "SET GLOBAL sql_select_limit = DEFAULT")

	t.Log("the user can read every table that it can see")
	user := s.name + "@'127.0.0.1'"
	s.execute(t, "REVOKE ALL ON "+s.name+".* FROM "+user, "GRANT ALL ON orders TO "+user)
	out := d.check(1, insert)
	_, advice, found := strings.Cut(out, "as an administrator, run: ")
	if !found {
		t.Fatal(out)
	}
	s.execute(t, advice)
	d.check(0, s.leaky("transaction", "SELECT 1"))
}

func checkPostgresTables(t *testing.T, d *dev, s shop) {
	execute(t, openDatabase(t, s.driver, s.dsn), `CREATE SCHEMA "Log"; CREATE TABLE "Log".empty ();
		CREATE TABLE "Log".events (id serial) PARTITION BY RANGE (id); CREATE TABLE rest PARTITION OF "Log".events DEFAULT`)
	const insert = `INSERT INTO "Log".events DEFAULT VALUES`
	d.check(0, s.leaky("transaction", insert)) // it advances a sequence
	expectAll(t, d.check(1, s.leaky("unwrapped-pool", insert)), "shop Log.events 1 row inserted", "1 table changed")

	s.execute(t, "CREATE TABLE secret (n int)", "ALTER TABLE stock ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")
	expectAll(t, d.check(1, s.leaky("transaction", insert)), "- secret: ", "- stock: ", "row-level security", "BYPASSRLS and pg_read_all_data")
	s.execute(t, "ALTER ROLE "+s.name+" BYPASSRLS", "GRANT pg_read_all_data TO "+s.name)
	d.check(0, s.leaky("transaction", insert))
}

// The check keeps rejecting commits, and reports nothing, until --wait has passed.
func checkWaitsForBackgroundWork(t *testing.T, d *dev, _ shop) {
	check := d.launchCheck([]string{"printf", "done"}, "--wait", "1h")
	awaitOutput(t, check, "done\n") // the newline follows the command's end
	expectAll(t, d.submit("late", countUp, "store"), "check-rollback")
	must(t, check.Signal(syscall.SIGTERM))
	expectAll(t, expectStatus(t, check, 1), "interrupted")
	d.awaitCommit("late")
}

func (d *dev) awaitCommit(id string) {
	d.t.Helper()
	eventually.True(d.t, "commits resume", func() bool { return strings.Contains(d.submit(id, countUp, "store"), committed) })
}

func checkLifetime(t *testing.T, d *dev, _ shop) {
	expectAll(t, d.check(1, []string{"true"}, "--credentials", d.Env["CONCORDAT_CREDENTIALS"]), "may not call Dev.CheckRollback")
	expectAll(t, d.submit("earlier", countUp, "store"), committed)

	endless := []string{"sh", "-c", untilOrphaned}
	for _, signal := range []syscall.Signal{syscall.SIGTERM, syscall.SIGKILL} {
		check := d.launchCheck(endless)
		id := fmt.Sprint("id-", int(signal))
		awaitOutput(t, check, "started")
		expectAll(t, d.submit(id, countUp, "store"), `"action":"FAIL"`, "check-rollback")
		expectAll(t, d.submit("earlier", countUp, "store"), committed)
		expectAll(t, d.check(1, []string{"true"}), "another check is running")

		must(t, check.Signal(signal))
		d.awaitCommit(id)
	}

	t.Log("if dev dies, the command is stopped, because a restarted dev would commit its requests")
	check := d.launchCheck(endless)
	awaitOutput(t, check, "started")
	must(t, d.Kill())
	expectStatus(t, check, 4)
}

// checkRollback checks that the example passes, and that the booking's id stays free.
func (b *bookings) checkRollback() {
	book := append([]string{cluster.Program("book"), "-id", "b-0", "-flight", "LH1", "-passenger", "rich"}, b.services...)
	args := []string{"dev", "check-rollback", "--wait", "0s", "-o", "json", "--nodes", b.dev.Nodes, "--credentials", b.dev.OperatorCredentials, "--"}

	var result struct {
		Passed     bool
		RolledBack []struct {
			ID           string
			Participants []string
		} `json:"rolled_back"`
	}
	eventually.True(b.t, "the services have started, and the check passes", func() bool {
		cmd := exec.CommandContext(b.t.Context(), cluster.Program("concordat"), append(args, book...)...)
		cmd.Env = append(os.Environ(), b.dev.variables()...)
		cmd.Stderr = &strings.Builder{}
		out, err := cmd.Output()
		if json.Unmarshal(out, &result) != nil {
			b.t.Fatalf("%v: the output is no JSON: %q\n%s", err, out, cmd.Stderr)
		}
		return err == nil || len(result.RolledBack) > 0
	})
	if got, want := fmt.Sprint(result), "{true [{b-0 [payments profiles seats]}]}"; got != want {
		b.t.Errorf("the check has found %s, want %s", got, want)
	}

	if b.book(0); len(b.booked) != 1 {
		b.t.Errorf("after the check: %s", b.refusals)
	}
}

// The script of the guide to testing exits with the check's status, and stops the application.
func TestCheckRollbackInCI(t *testing.T) {
	t.Parallel()
	skip.IfMissing(t, dbserver.Installed())
	server, err := dbserver.StartPostgres(nil)
	must(t, err)
	t.Cleanup(func() { must(t, server.Close()) })
	dsn := server.AdminDSN("postgres")
	address := cluster.Network(t) + "1:8080"
	execute(t, openDatabase(t, "pgx", dsn), "CREATE TABLE orders (n int)")

	// Like npm, this launcher passes no signal on to the server.
	const app = `(leaky pgx "$DATABASE_URL" "$WRITE_BY" 'INSERT INTO orders VALUES (2)'; true)`
	blocks := document.Blocks(t, root, []string{"./my-app", app, "127.0.0.1:8080", address}, "docs/guides/testing.md: Running the check in CI")
	save, run := blocks[0], blocks[1]

	terminal := document.Open(t, t.TempDir(), "HOME="+t.TempDir(), "PATH="+cluster.Program("")+":"+os.Getenv("PATH"),
		"DATABASE_URL="+dsn, "LISTEN="+address, "WRITE_BY=transaction")
	terminal.Run(save, nil)
	terminal.Run(run, nil)
	terminal.Run(document.Commands("! WRITE_BY=unwrapped-pool "+run.Commands), nil)
	expectAll(t, terminal.Output(), "PASSED: 1 transaction", "FAILED: 1 transaction rolled back, 1 table changed.")
}

func TestCheckRollbackOfAMillionRows(t *testing.T) {
	if *checkLimit == 0 {
		t.Skip("a measurement of 'make bench PARTS=check-rollback'")
	}
	var alone sync.Mutex
	eachShop(t, func(t *testing.T, s shop) {
		alone.Lock()
		defer alone.Unlock()

		owner := openDatabase(t, s.driver, s.dsn)
		execute(t, owner, "CREATE TABLE big (id int PRIMARY KEY, price decimal(10, 2), created timestamp, name varchar(32), note text)")
		execute(t, owner, "INSERT INTO big VALUES (0, 0, now(), 'a', repeat('x', 100))")
		for n := 1; n < 1_000_000; n *= 2 {
			execute(t, owner, fmt.Sprintf("INSERT INTO big SELECT id + %d, id, created, md5(name), note FROM big", n))
		}
		d := startDev(t, t.TempDir(), s.flag, "shop="+s.dsn)
		peakMiB := func() int {
			status := readFile(t, fmt.Sprintf("/proc/%d/status", d.PID()))
			kiB, err := strconv.Atoi(string(regexp.MustCompile(`VmHWM:\s*(\d+)`).FindSubmatch(status)[1]))
			must(t, err)
			return kiB >> 10
		}

		start := time.Now()
		before := peakMiB()
		escape := s.leaky("unwrapped-pool", "UPDATE big SET price = price + 0.01 WHERE id = 777777")
		out := d.check(1, withVariable("UNDO=UPDATE big SET price = price - 0.01 WHERE id = 777777", escape), "--wait", "2s")
		took := time.Since(start)
		grown := peakMiB() - before
		t.Logf("%s, and the peak memory of dev has grown by %d MiB\n%s", took, grown, out)

		expectAll(t, out, " 2 1048576 ", "shop big updated: price (undone")
		if took > *checkLimit || grown > 100 { // the table has 160 MiB, and a node keeps up to 64 MiB of garbage
			t.Errorf("want at most %s and 100 MiB", *checkLimit)
		}
	})
}
