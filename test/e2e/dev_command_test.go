package e2e

import (
	"database/sql"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/skip"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

var useMySQL = flag.Bool("mysql", false, "run the tests that use eachShop on MySQL only")

// shop is the database of the application test/sdk/leaky.
type shop struct {
	driver, flag string
	name         string // of the database and of its owner
	dsn          string // the owner's
	adminDSN     string
	admin        *sql.DB
}

// eachShop runs a test in parallel on each kind of server.
func eachShop(t *testing.T, test func(*testing.T, shop)) {
	t.Parallel()
	skip.IfMissing(t, dbserver.Installed())
	run := func(t *testing.T, s shop) {
		execute(t, openDatabase(t, s.driver, s.dsn), "CREATE TABLE orders (n int)")
		test(t, s)
	}

	kind := "MariaDB"
	start := dbserver.StartMariaDB
	var options []string
	if *useMySQL {
		kind = "MySQL"
		start = dbserver.StartMySQL
		// With GTIDs, which are on by default in 9.7, the server itself refuses the leak through a MyISAM table.
		options = []string{"--gtid-mode=OFF", "--enforce-gtid-consistency=OFF"}
	}
	t.Run(kind, func(t *testing.T) {
		t.Parallel()
		server, err := start(t.Context(), options...)
		must(t, err)
		t.Cleanup(func() { must(t, server.Close()) })
		name, err := server.NewDatabase(t.Context())
		must(t, err)
		run(t, shop{"mysql", "--mysql", name, server.DSN(name, server.Password(), name), server.AdminDSN(name), openDatabase(t, "mysql", server.AdminDSN(name))})
	})
	if *useMySQL {
		return
	}

	t.Run("PostgreSQL", func(t *testing.T) {
		t.Parallel()
		server, err := dbserver.StartPostgres(nil)
		must(t, err)
		t.Cleanup(func() { must(t, server.Close()) })
		name, err := server.NewDatabase(t.Context())
		must(t, err)
		run(t, shop{"pgx", "--postgres", name, server.DSN(name, name), server.AdminDSN(name), openDatabase(t, "pgx", server.AdminDSN(name))})
	})
}

// leaky returns a command line of the application.
func (s shop) leaky(path, statement string) []string {
	return []string{cluster.Program("leaky"), s.driver, s.dsn, path, statement}
}

func (s shop) expectNothingPrepared(t *testing.T) {
	t.Helper()
	rows, err := s.admin.Query(map[string]string{"pgx": "TABLE pg_prepared_xacts", "mysql": "XA RECOVER"}[s.driver])
	must(t, err)
	defer rows.Close()
	if rows.Next() {
		t.Error("a branch is still prepared")
	}
}

// launch starts concordat with a home directory. It is killed at the end of the test.
func launch(t *testing.T, home string, args ...string) *localcluster.Process {
	t.Helper()
	p := localcluster.NewProcess("concordat", cluster.Program("concordat"), t.TempDir(), args, []string{"HOME=" + home})
	must(t, p.Start())
	t.Cleanup(func() { _ = p.Kill() }) // fails if the process has exited
	return p
}

// expectStatus waits for a process, and returns its output.
func expectStatus(t *testing.T, p *localcluster.Process, want int) string {
	t.Helper()
	eventually.True(t, "the process exits", func() bool { return !p.Running() })
	got := 0
	if exit, ok := errors.AsType[*exec.ExitError](p.Wait()); ok {
		got = exit.ExitCode()
	}
	if got != want {
		t.Fatalf("exit status %d, want %d\n%s", got, want, p.Tail(1<<20))
	}
	return p.Tail(1 << 20)
}

func awaitOutput(t *testing.T, p *localcluster.Process, text string) {
	t.Helper()
	eventually.True(t, "the process prints "+text, func() bool { return !p.Running() || strings.Contains(p.Tail(1<<20), text) })
	expectAll(t, p.Tail(1<<20), text)
}

// untilOrphaned is a script that runs for as long as its parent does.
const untilOrphaned = "echo started; while kill -0 $PPID; do sleep 0.1; done"

func TestDevRunsACommand(t *testing.T) {
	testgroup.MySQL(t)
	home := t.TempDir()
	eachShop(t, func(t *testing.T, s shop) {
		dev := func(home string, command ...string) *localcluster.Process {
			return launch(t, home, slices.Concat([]string{"dev", s.flag, "shop=" + s.dsn, "--"}, command)...)
		}

		s.execute(t, "ALTER TABLE orders ADD PRIMARY KEY (n)") // dev would warn of a table without one

		t.Log("the command crashes, and leaves a branch that would stay prepared for 30 s")
		expectStatus(t, dev(home, s.leaky("crash", "INSERT INTO orders VALUES (10)")...), 7)
		s.expectNothingPrepared(t)

		t.Log("the next start commits, and adds nothing to the command's output")
		if out := expectStatus(t, dev(home, s.leaky("transaction", "INSERT INTO orders VALUES (2)")...), 0); out != "the function runs\n" {
			t.Errorf("the output is %q", out)
		}
		if sum := queryValue(t, s.admin, "SELECT sum(n) FROM orders"); sum != "3" {
			t.Errorf("the orders add up to %s, want 1 + 2", sum)
		}

		t.Log("without its data directory, it does not take the database over")
		ran := filepath.Join(t.TempDir(), "ran")
		expectAll(t, expectStatus(t, dev(t.TempDir(), "touch", ran), 1), "belongs to cluster", "--take-over")
		if _, err := os.Stat(ran); err == nil {
			t.Error("the command has run")
		}

		t.Log("with another data directory, it names the right one")
		out := expectStatus(t, launch(t, home, "dev", "--data-dir", t.TempDir(), s.flag, "shop="+s.dsn, "--", "true"), 1)
		_, owner, _ := strings.Cut(strings.TrimSpace(out), "with --data-dir ")
		expectAll(t, owner, home)
		expectStatus(t, launch(t, home, "dev", "--data-dir", owner, s.flag, "shop="+s.dsn, "--", "true"), 0)

		t.Log("another one runs meanwhile, and after SIGTERM the command can still use the node")
		first := dev(home, "sh", "-c", `trap '"$0" participants list; exit 2' TERM; `+untilOrphaned, cluster.Program("concordat"))
		awaitOutput(t, first, "started")
		expectStatus(t, launch(t, t.TempDir(), "dev", "--", "sh", "-c", "kill -9 $$"), 128+9)
		must(t, first.Signal(syscall.SIGTERM))
		if out := expectStatus(t, first, 2); !strings.Contains(out, "active") || strings.Contains(out, "--help") {
			t.Errorf("the output is %q", out)
		}
	})
}

// printedPID returns N of the text "pid N." in a command's output.
func printedPID(t *testing.T, output string) (pid int) {
	t.Helper()
	_, rest, _ := strings.Cut(output, "pid ")
	_, err := fmt.Sscanf(rest, "%d.", &pid)
	must(t, err)
	return pid
}

func TestDevLeavesNoProcessBehind(t *testing.T) {
	t.Parallel()
	home := t.TempDir()
	const startServer = `sleep 600 & echo "pid $!. nodes $CONCORDAT_HTTP_NODES"; `

	var lastNodes string
	for _, c := range []struct {
		script string
		status int
	}{
		{startServer + "exit 0", 0},
		{"trap '' TERM; " + startServer + "exit 3", 3},
		{startServer + "kill -9 $PPID; wait", -1},
	} {
		out := expectStatus(t, launch(t, home, "dev", "--", "sh", "-c", c.script), c.status)
		eventually.True(t, "the server has ended", func() bool {
			status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", printedPID(t, out)))
			return syscall.Kill(printedPID(t, out), 0) != nil || strings.Contains(string(status), "zombie")
		})

		_, nodes, _ := strings.Cut(out, "nodes ")
		if nodes == lastNodes {
			t.Errorf("two starts have used %s", nodes)
		}
		lastNodes = nodes
	}
}

func TestDevGivesEachCommandANewSigningKey(t *testing.T) {
	t.Parallel()
	home := t.TempDir()
	keyOfCommand := func(configured string) string {
		cmd := exec.CommandContext(t.Context(), cluster.Program("concordat"), "dev", "--", "printenv", "CONCORDAT_SIGNING_KEYS")
		cmd.Env = append(os.Environ(), "HOME="+home, "CONCORDAT_SIGNING_KEYS="+configured)
		out, err := cmd.Output()
		must(t, err)
		return strings.TrimSpace(string(out))
	}

	if first, second := keyOfCommand(""), keyOfCommand(""); first == second {
		t.Errorf("two commands have the key %q", first)
	}
	if got := keyOfCommand("configured"); got != "configured" {
		t.Errorf("the configured key was replaced by %q", got)
	}
}

func TestDevAfterADatabaseIsRecreated(t *testing.T) {
	t.Parallel()
	skip.IfMissing(t, dbserver.Installed())
	server, err := dbserver.StartPostgres(nil)
	must(t, err)
	t.Cleanup(func() { must(t, server.Close()) })
	admin := openDatabase(t, "pgx", server.AdminDSN("postgres"))
	dsn := server.AdminDSN("shop")
	dir := t.TempDir()
	execute(t, admin, "CREATE DATABASE shop")
	d := startDev(t, dir, "--postgres", "shop="+dsn)

	execute(t, admin, "DROP DATABASE shop WITH (FORCE)")
	execute(t, admin, "CREATE DATABASE shop")
	execute(t, openDatabase(t, "pgx", dsn), "CREATE TABLE orders (n int)")
	const order, advice = `leaky pgx "$DSN" transaction 'SELECT 1'`, "restart 'concordat dev'"
	expectAll(t, d.shell("! "+order, "DSN="+dsn), advice)
	eventually.True(t, "the agent gives the same advice", func() bool {
		_, findings, _ := command(t, "concordat", "doctor", "--deadline", "2s", "--nodes", d.Nodes, "--credentials", d.OperatorCredentials)
		return strings.Contains(findings, advice)
	})

	must(t, d.Stop(cluster.Patience))
	startDev(t, dir, "--postgres", "shop="+dsn).shell(order, "DSN="+dsn)
}

// A developer who skips 'concordat database check' learns the same from dev's log and from doctor.
func TestDevAndDoctorRepeatTheDatabaseCheck(t *testing.T) {
	t.Parallel()
	skip.IfMissing(t, dbserver.Installed())
	server, err := dbserver.StartPostgres(nil)
	must(t, err)
	t.Cleanup(func() { must(t, server.Close()) })

	dsn := server.AdminDSN("shop")
	execute(t, openDatabase(t, "pgx", server.AdminDSN("postgres")), "CREATE DATABASE shop")
	execute(t, openDatabase(t, "pgx", dsn), "CREATE UNLOGGED TABLE carts (n int)")
	finding := []string{"unlogged tables: public.carts", "a crash or failover empties them", "ALTER TABLE … SET LOGGED"}

	d := startDev(t, t.TempDir(), "--postgres", "shop="+dsn)
	expectAll(t, d.output(), finding...)
	expectAll(t, d.shell("! concordat database check", "CONCORDAT_DSN="+dsn), finding...)

	_, diagnosis, _ := command(t, "concordat", "doctor", "--nodes", d.Nodes, "--credentials", d.OperatorCredentials)
	expectAll(t, diagnosis, finding...)
}
