//go:build soak

package failover

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/participant/mysql"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/document"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

var djangoPython = flag.String("django", "", "the absolute `path` of a Python with Django and PyMySQL, for TestDjangoMigrations")

const (
	migrations = 40
	runningDDL = "SELECT 1 FROM information_schema.processlist WHERE info RLIKE '^(ALTER|CREATE|DROP) ' AND time >= 1"
	// waitsForDDL is in the output of a drain whose tool has left DDL running.
	waitsForDDL = "may be running DDL"
)

// TestDjangoMigrations runs ordinary migrations under load (M6). Its control needs a MariaDB that loses writes, as 11.8.10 does.
func TestDjangoMigrations(t *testing.T) {
	testgroup.Migrations(t)
	if *djangoPython == "" {
		t.Skip("only with -django (make soak PARTS=migrations)")
	}
	for name, run := range map[string]func(*system, *administrator){"procedure": migrateInDrains, "control": migrateWithoutDrains} {
		t.Run(name, func(t *testing.T) {
			s := start(t, setup{start: startMariaDB}, true, options{interval: 20 * time.Millisecond})
			t.Log(value(t, s.admin(), "VERSION()"))
			run(s, s.newDjangoProject())
		})
	}
}

// newDjangoProject returns a terminal with ./manage.py, which records the pids of the tool and of the drain.
func (s *system) newDjangoProject() *administrator {
	g := s.group.(*mysqlGroup)
	admin := s.newAdministrator(g.current.AdminDSN(g.database),
		"BANK_NAME="+g.database, "BANK_USER="+g.database, "BANK_PASSWORD="+g.current.Password(), fmt.Sprint("BANK_PORT=", g.current.Port()))
	script, err := filepath.Abs("test/failover/testdata/manage.py")
	must(s.t, err)
	admin.writeProgram("manage.py", fmt.Sprintf(`echo $$ >tool.pid; echo $PPID >drain.pid; exec %q %q "$@"`, *djangoPython, script))

	admin.Run(document.Commands("mkdir -p bank/migrations && touch bank/__init__.py bank/migrations/__init__.py"), nil)
	admin.addMigration(0)
	admin.Run(document.Commands("./manage.py migrate --fake"), nil)
	return admin
}

// addMigration writes the next migration of the table account. Number 0 describes the existing table.
func (a *administrator) addMigration(n int) {
	dependency := fmt.Sprintf(`("bank", "%04d")`, n-1)
	operation := []string{
		`AlterField("Account", "balance", models.BigIntegerField())`,
		`AddIndex("Account", models.Index(fields=["balance"], name="by_balance"))`,
		`RemoveIndex("Account", "by_balance")`,
		`AlterField("Account", "balance", models.BigIntegerField(null=True))`,
	}[n%4]
	if n == 0 {
		dependency = ""
		operation = `CreateModel("Account", [("id", models.IntegerField(primary_key=True)), ("balance", models.BigIntegerField())], {"db_table": "account"})`
	}

	const format = `from django.db import migrations, models

class Migration(migrations.Migration):
    dependencies = [%s]
    operations = [migrations.%s]
`
	must(a.t, os.WriteFile(fmt.Sprintf("%s/bank/migrations/%04d.py", a.dir, n), fmt.Appendf(nil, format, dependency, operation), 0o600))
}

// migrateInDrains kills the tool once during each kind of migration, and likewise the drain.
func migrateInDrains(s *system, admin *administrator) {
	migrate := admin.block("./manage.py")
	killed := admin.block("./manage.py", "concordat ", "! concordat ")

	for n := 1; n <= migrations; n++ {
		admin.addMigration(n)
		switch {
		case n%5 != 0:
			admin.Run(migrate, nil)

		case n <= migrations/2:
			finishDDL := s.prolongDDL(admin)
			admin.Run(killed, func() {
				s.killDuringDDL(admin, "tool")
				finishDDL()
			})

		default:
			finishDDL := s.prolongDDL(admin)
			admin.Run(killed, func() { s.killDuringDDL(admin, "drain") })
			s.wantRefusedBecause("drain --migration")
			if out, err := s.doctor(); err == nil || !strings.Contains(out, "run 'concordat database drain --migration' without a command") {
				s.t.Fatalf("doctor does not say how to reopen the database:\n%s", out)
			}
			admin.Run(admin.block("--migration\n"), finishDDL)
		}
		if n%5 == 0 { // the server has finished the DDL, but Django has not recorded that
			admin.Run(document.Commands("./manage.py migrate --fake"), nil)
		}

		s.awaitCommits()
		if result := query(s.t, s.plain, "CHECK TABLE account"); result[0]["Msg_text"] != "OK" {
			s.t.Fatalf("after migration %d: %v", n, result)
		}
	}
	s.wantNothingLost()
	s.catchUp()
}

func migrateWithoutDrains(s *system, admin *administrator) {
	for n := 1; n <= migrations; n++ {
		admin.addMigration(n)
		admin.Run(document.Commands("./manage.py migrate"), nil)
		s.awaitCommits()
	}
	s.settle()

	committed := len(s.ledger(s.directBooks))
	withdrawn, err := strconv.Atoi(value(s.t, s.plain, fmt.Sprint("SELECT -sum(balance) FROM account WHERE id < ", accounts)))
	must(s.t, err)
	s.t.Logf("bank has lost %d of %d commits", committed-withdrawn, committed)
	if withdrawn >= committed {
		s.t.Error("nothing was lost, so this server does not show that the drain is needed")
	}
}

// prolongDDL keeps DDL on the table account from ending, as a large table would. The function that it returns checks that
// a drain waits for that DDL with the database closed, and then lets it end.
func (s *system) prolongDDL(admin *administrator) (finish func()) {
	execute(s.t, open(s.t, s.kind(), s.dsn(s.primary())),
		"BEGIN NOT ATOMIC SET pseudo_slave_mode = 1; XA START 'slow'; INSERT INTO account (id, balance) VALUES (-1, 0); XA END 'slow'; XA PREPARE 'slow'; END")
	earlier := len(admin.Output())

	return func() {
		eventually.True(s.t, "the drain waits for the DDL", func() bool { return strings.Contains(admin.Output()[earlier:], waitsForDDL) })
		s.wantFailure(interactive, s.bank, func(err error) bool { return strings.Contains(err.Error(), "being drained") })
		awaitRow(s.t, s.admin(), runningDDL)
		execute(s.t, s.admin(), "XA ROLLBACK 'slow'")
	}
}

// killDuringDDL kills the process whose pid is in the file NAME.pid.
func (s *system) killDuringDDL(admin *administrator, name string) {
	awaitRow(s.t, s.admin(), runningDDL)
	text, err := os.ReadFile(filepath.Join(admin.dir, name+".pid"))
	must(s.t, err)
	pid, err := strconv.Atoi(strings.TrimSpace(string(text)))
	must(s.t, err)
	must(s.t, syscall.Kill(pid, syscall.SIGKILL))
}

// nestedMigration closes two databases of one server, and rebuilds a partitioned table online. The tool reads that
// statement from standard input, and is killed while the server executes it.
func nestedMigration(s *system) {
	g := s.group.(*mysqlGroup)
	second, err := g.current.NewDatabase(within(s.t))
	must(s.t, err)
	store, err := mysql.Open(within(s.t), mysql.Options{Name: second, DSN: g.current.DSN(second, g.current.Password(), second)})
	must(s.t, err)
	defer store.Close()
	branchtest.Admit(s.t, store, branchtest.Binding)

	admin := s.newAdministrator("", "FIRST="+g.current.AdminDSN(g.database), "SECOND="+g.current.AdminDSN(second), "MYSQL_PWD="+g.current.Password())
	admin.writeProgram("my-script", "echo $$ >tool.pid; exec "+strings.Join(mysqlClient(&g.current.Server, "mariadb", "mysql", g.database), " "))
	migrate := func(statement string) document.Block {
		return admin.block("$SECOND", "--timeout 1m", "--migration", "./my-script'", "./my-script' <<<"+statement)
	}

	transfers := s.keepPrepared()
	admin.Run(migrate("'ALTER TABLE account PARTITION BY HASH (id) PARTITIONS 2'"), func() { admin.releaseWhenNamed(transfers) })

	finishDDL := s.prolongDDL(admin)
	admin.Run(migrate("'ALTER TABLE account FORCE, LOCK=NONE' || echo status $?"), func() {
		s.killDuringDDL(admin, "tool")
		finishDDL()
	})
	admin.awaitOutput("status 1")

	// Interrupting the outer drain reopens both databases.
	admin.writeProgram("my-script", "kill -s INT $(ps -o ppid= -p $PPID); sleep 3600")
	admin.Run(migrate("'' || echo interrupted"), nil)
	admin.awaitOutput("interrupted\n")
	admin.Run(document.Commands("CONCORDAT_ADMIN_DSN=$SECOND concordat database drain"), nil) // fails on a closed database
	s.wantNothingLost()
	s.catchUp()
}

// migrationStopsItsTool checks when the drain ends the tool's processes. cat waits for all of them, because they hold its pipe.
func migrationStopsItsTool(s *system) {
	g := s.group.(*mysqlGroup)
	admin := s.newAdministrator(g.current.AdminDSN(g.database))
	migrate := func(script string) document.Block {
		return document.Commands("{ concordat database drain --migration --timeout 5s -- sh -c 'sleep 3600 & " + script + "' || echo status $?; } | cat")
	}

	admin.Run(migrate("sleep 10; echo no time limit"), nil)
	admin.awaitOutput("no time limit\n")
	admin.awaitOutput("exited before its background processes")
	admin.Run(migrate("kill -s INT $PPID; wait"), nil)
	admin.awaitOutput("interrupt signal received\nNo DDL is running")
	s.awaitCommits()

	// timeout(1) leaves the process group.
	admin.writeProgram("escape", "timeout 600 sh -c 'touch escaped; while [ -e escaped ]; do sleep 0.1; done' & until [ -e escaped ]; do sleep 0.1; done")
	admin.Run(migrate("./escape"), func() {
		admin.awaitOutput("may still send DDL")
		s.wantRefusedBecause("drain --migration")
		must(s.t, os.Remove(filepath.Join(admin.dir, "escaped")))
	})
	admin.Run(admin.block("--migration\n"), nil)
	s.awaitCommits()

	// A tool that is cleaning up after an interrupt loses its grace period when the server restarts.
	admin.writeProgram("stubborn", `trap 'echo cleaning up; sleep 9; echo not killed' TERM; kill -s INT "$1"; sleep 3600 & wait`)
	admin.Run(migrate("exec ./stubborn $PPID"), func() {
		admin.awaitOutput("cleaning up")
		must(s.t, g.current.Stop())
		g.restart()
	})
	if strings.Contains(admin.Output(), "not killed") {
		s.t.Error("the tool was still running long after the restart")
	}
	s.awaitCommits()

	admin.Run(migrate("echo before the restart; wait"), func() {
		admin.awaitOutput("before the restart")
		must(s.t, g.current.Stop())
		g.restart()
	})
	eventually.True(s.t, "both drains have failed", func() bool {
		return strings.Count(admin.Output(), "check how far the migration got\nstatus 1") == 2
	})
	s.awaitCommits()
	admin.Run(admin.block("--migration\n"), nil)
	s.wantNothingLost()
}
