//go:build soak

package failover

import (
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"

	"github.com/concordat-tx/concordat/test/support/document"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/skip"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// oldTransfers makes the ledger so long that pt-online-schema-change copies it in chunks. A shorter one is copied by one
// statement, which waits for the row locks of prepared branches.
const oldTransfers = 6000

// prepareSchemaChange fills the ledgers, and saves the page's plugin. It returns the page's command, with further options.
func prepareSchemaChange(s *system, options string) (*administrator, document.Block) {
	skip.IfMissing(s.t, skip.NeedsProgram("pt-online-schema-change", "percona-toolkit"))
	g := s.group.(*mysqlGroup)

	const deposit = "UPDATE account SET balance = balance + %d WHERE id = 0"
	execute(s.t, open(s.t, s.kind(), s.dsn(s.primary())),
		fmt.Sprint("INSERT INTO ledger SELECT -CAST(seq AS SIGNED) FROM seq_1_to_", oldTransfers), fmt.Sprintf(deposit, -oldTransfers), "ANALYZE TABLE ledger")
	execute(s.t, s.directBooks, fmt.Sprintf("INSERT INTO ledger SELECT generate_series(-%d, -1)", oldTransfers), fmt.Sprintf(deposit, oldTransfers))

	admin := s.newAdministrator(g.current.AdminDSN(g.database))
	admin.Run(admin.block("cat >drain.pm"), nil)
	table := fmt.Sprintf("h=127.0.0.1,P=%d,u=root,p=%s,D=%s,", g.current.Port(), g.current.Password(), g.database)
	return admin, admin.block("--plugin ./drain.pm", "D=bank,", "--recursion-method none --no-version-check "+options+" "+table)
}

// patientTool lets the tool wait for the test's locks on a slow machine.
const patientTool = "--tries copy_rows:1000:0.1,swap_tables:1000:0.1"

// hasCopied is in the tool's output when it is about to swap the tables.
const hasCopied = "Copied rows OK"

// One drain is enough: the second pair of stuck transfers is prepared during the copy, and stays so until the swap.
func schemaChange(s *system) {
	admin, change := prepareSchemaChange(s, patientTool)
	before := s.keepPrepared()

	admin.Run(change, func() {
		admin.awaitOutput("Created triggers OK")
		holdsUpCopy, err := open(s.t, s.kind(), s.dsn(s.primary())).BeginTx(s.t.Context(), nil)
		must(s.t, err)
		defer holdsUpCopy.Rollback() // after a failure
		_, err = holdsUpCopy.ExecContext(within(s.t), "SELECT 1 FROM ledger WHERE transfer = -100 FOR UPDATE")
		must(s.t, err)
		admin.releaseWhenNamed(before)

		awaitRow(s.t, s.admin(), "SELECT 1 FROM information_schema.processlist WHERE info LIKE 'INSERT LOW_PRIORITY IGNORE%'")
		s.awaitCommits()

		// The copy also locks the row that follows its last one. That must not be a stuck one, for which it would wait.
		eventually.NoError(s.t, func() error { return s.requestWithNumber(s.highestNumber(), interactive, s.bank).Err })
		during := s.keepPrepared()
		must(s.t, holdsUpCopy.Rollback())
		eventually.True(s.t, "the tool has swapped the tables, or waits to do so", func() bool {
			waits := query(s.t, s.admin(), "SELECT 1 FROM information_schema.processlist WHERE info LIKE 'RENAME TABLE%' AND time_ms > 100")
			return len(waits) > 0 || strings.Contains(admin.Output(), "Swapped original and new tables OK")
		})
		during.release()
	})
	s.wantChangedLedger()
}

// wantChangedLedger ends a test: the ledger has its new column and all rows, also on the replica.
func (s *system) wantChangedLedger() {
	s.t.Helper()
	g := s.group.(*mysqlGroup)
	s.wantNothingLost()
	g.catchUp()

	rows := "SELECT concat(count(*), ' rows with the sum ', sum(transfer)) FROM " + g.database + ".ledger WHERE note IS NULL"
	if primary, replica := value(s.t, g.admin(), rows), value(s.t, g.other.Admin(), rows); primary != replica {
		s.t.Errorf("the primary has %s, and the replica %s", primary, replica)
	}
}

// Without the plugin, the tool reports success, and the rows of the prepared branches are gone.
func schemaChangeWithoutDrain(s *system) {
	admin, change := prepareSchemaChange(s, patientTool)
	change.Commands = strings.Replace(change.Commands, "--plugin ./drain.pm", "", 1)
	transfers := s.keepPrepared()

	admin.Run(change, func() {
		admin.awaitOutput(hasCopied)
		transfers.release()
	})
	s.awaitCommits()
	s.settle()

	// The audit would fail for the balances, whose table has kept its part of those transfers.
	inBank := s.ledger(open(s.t, s.kind(), s.dsn(s.primary())))
	var lost []string
	for _, r := range s.work.Matching(func(r request) bool { return r.Kind != plainSQL && r.Err == nil && !inBank[r.Number] }) {
		lost = append(lost, r.ID)
	}
	s.t.Log("bank has lost these acknowledged transfers:", lost)
	for _, id := range transfers.ids {
		if !slices.Contains(lost, id) {
			s.t.Errorf("bank has not lost %s, so the test does not show that the drain is needed", id)
		}
	}
}

// The drain reaches its time limit, so the tool must not copy. The second change has no stuck branch to wait for, so its
// time is the usual one.
func schemaChangeAfterFailure(s *system) {
	admin, change := prepareSchemaChange(s, "")
	admin.Run(admin.block("cat >drain.pm", "'drain')", "'drain', '--timeout', '1s')"), nil)
	transfers := s.keepPrepared()

	// Dropping the triggers and the new table may wait for the branches.
	admin.Run(document.Commands("! "+change.Commands), func() {
		admin.awaitOutput("The drain has failed")
		transfers.release()
	})
	if strings.Contains(admin.Output(), hasCopied) {
		s.t.Fatal("the tool has copied the table")
	}
	s.awaitCommits()

	admin.Run(admin.block("cat >drain.pm"), nil)
	start := time.Now()
	admin.Run(change, nil)
	s.reportOutage(start)
	s.wantChangedLedger()
}

// The page says that MariaDB needs a drain, and MySQL none, because of the metadata locks of a prepared branch.
func TestMaintenanceAndMetadataLocks(t *testing.T) {
	testgroup.Maintenance(t)
	for _, server := range []struct {
		name       string
		start      func(t *testing.T, synchronous bool) group
		keepsLocks bool
	}{{"mariadb", startMariaDB, false}, {"mysql", startMySQL, true}} {
		t.Run(server.name, func(t *testing.T) {
			g := server.start(t, false).(*mysqlGroup)
			table := g.database + ".item"
			execute(t, g.admin(), "CREATE TABLE "+table+" (id int PRIMARY KEY)")

			application := open(t, "mysql", g.dsn(g.primary()))
			application.SetMaxOpenConns(1)
			execute(t, application, "XA START 'x'", "INSERT INTO item VALUES (1)", "XA END 'x'", "XA PREPARE 'x'")
			must(t, application.Close())
			awaitRow(t, g.admin(), "SELECT count(*) AS n FROM information_schema.processlist WHERE user = '"+g.database+"' HAVING n = 0")
			g.catchUp()

			// Since 11.8.10, MariaDB gives the branches that it recovers at its start their locks back.
			recoversLocks := server.keepsLocks || value(t, g.admin(), "/*M!110810 NOT */ FALSE") == "1"

			check := func(when string, wantWait bool) {
				if prepared := query(t, g.admin(), "XA RECOVER"); len(prepared) != 1 {
					t.Fatalf("%s, these branches are prepared: %v", when, prepared)
				}
				if waits := triggerWaits(t, open(t, "mysql", g.current.AdminDSN(g.database))); waits != wantWait {
					t.Errorf("%s, CREATE TRIGGER waits for a prepared branch: %t", when, waits)
				}
			}
			check("after the end of its session", server.keepsLocks)

			must(t, g.current.Stop())
			g.restart()
			check("after a restart", recoversLocks)

			g.crash()
			g.restart()
			check("after a crash", recoversLocks)

			g.promote()
			check("on a promoted replica", server.keepsLocks)
		})
	}
}

// triggerWaits reports whether the creation of a trigger on the table item times out at a lock.
func triggerWaits(t *testing.T, admin *sql.DB) bool {
	const lockWaitTimeout = 1205
	admin.SetMaxOpenConns(1)
	execute(t, admin, "SET lock_wait_timeout = 1, sql_log_bin = 0")
	_, err := admin.ExecContext(within(t), "CREATE TRIGGER copy AFTER INSERT ON item FOR EACH ROW SET @id = NEW.id")
	if e, ok := errors.AsType[*mysql.MySQLError](err); ok && e.Number == lockWaitTimeout {
		return true
	}

	must(t, err)
	execute(t, admin, "DROP TRIGGER copy")
	return false
}
