package failover

import (
	"context"
	"crypto/sha256"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/seed"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// This file tests reports, dumps and restore points (docs/design/pause.md) under transfers, while leaders are killed.

// momentSetup is a system of TestOneMoment, and the number of exact results that it must give.
type momentSetup struct {
	name                     string
	bank                     func() (*dbserver.MariaDB, error)
	pgBackRest, separate     bool
	snapshots, dumps, points int
}

func momentSetups() []momentSetup {
	if *form == "gate" {
		return []momentSetup{{name: "mariadb", bank: newMariaDB, snapshots: 3, dumps: 1, points: 1}}
	}

	all := []momentSetup{
		{name: "mariadb", bank: newMariaDB, snapshots: 500, dumps: 5, points: 3},
		{name: "mysql-pgbackrest-separate", bank: newMySQL, pgBackRest: true, separate: true, snapshots: 500, dumps: 5, points: 2},
	}
	for i := range all {
		if *form == "short" {
			all[i].snapshots, all[i].dumps, all[i].points = 20, 1, 1
		}
	}
	return all
}

// moments is a system whose databases have physical backups.
type moments struct {
	*system
	setup    momentSetup
	postgres *archivedPostgres
	mysql    *archivedMySQL
	// databasesFile has the DSNs of the agents, and job the credentials of the role backup.
	databasesFile, job string
}

func TestOneMoment(t *testing.T) {
	testgroup.Backups(t)
	for _, setup := range momentSetups() {
		t.Run(setup.name, func(t *testing.T) {
			t.Parallel()
			m := startMoments(t, setup)
			m.testReports()
			dump := m.testDumps()
			m.testPoints()
			m.testRestoreInPlace(dump)
		})
	}
}

func startMoments(t *testing.T, setup momentSetup) *moments {
	m := &moments{setup: setup, postgres: startArchivedPostgres(t, setup.pgBackRest), mysql: startArchivedMySQL(t, setup.bank)}
	m.system = &system{t: t, group: m.mysql, directBooks: open(t, "postgres", m.booksDSN())}
	m.interval = 20 * time.Millisecond
	for _, db := range []*sql.DB{m.directBooks, open(t, "mysql", m.dsn(""))} {
		createTables(m.system, db)
		execute(t, db, fmt.Sprint("DELETE FROM account WHERE id = ", accounts)) // so that all accounts add up to 0
	}
	baseUnderLoad := *form != "gate" && !m.mysql.server.IsMySQL()
	if !baseUnderLoad {
		m.mysql.takeBase()
	}

	m.Cluster = cluster.Plan(t, localcluster.Config{
		Participants:  []string{bank, books},
		Databases:     map[string]localcluster.Database{bank: {Kind: "mysql", DSN: m.dsn("")}, books: {Kind: "postgres", DSN: m.booksDSN()}},
		AgentsInNodes: !setup.separate,
	})
	m.StartAll()

	// One password is in a file, and the other in its DSN.
	m.databasesFile = m.write("databases.yaml", fmt.Sprintf("%s: {mysql: %q, password-file: %s}\n%s: {postgres: %q}\n",
		bank, m.mysql.server.DSN(m.mysql.database, "", m.mysql.database), m.write("bank.password", m.mysql.server.Password()), books, m.booksDSN()))
	m.job = m.write("job.pem", string(certs.For(auth.Backup.Named("job")).PEM()))
	m.run("access", "grant", "backup/job", "--pause", "*")

	m.startApplication(m.dsn(""), m.booksDSN())
	m.awaitCommits()
	if m.postgres.takeBase(); baseUnderLoad {
		m.mysql.takeBase()
	}
	return m
}

func (m *moments) booksDSN() string { return m.postgres.DSN(m.postgres.database, m.postgres.database) }

// write creates a file in the cluster's directory, and returns its path.
func (m *moments) write(name, content string) string {
	path := filepath.Join(m.Dir, name)
	must(m.t, os.WriteFile(path, []byte(content), 0o600))
	return path
}

// collect calls attempt until it has succeeded n times. An error is a refusal, and attempt itself fails the test for a
// wrong result. The leader is killed during the first attempt, and then during every killEvery-th one, unless that is 0.
func (m *moments) collect(what string, n, killEvery int, attempt func() error) {
	var attempts, kills int
	for range n {
		eventually.NoError(m.t, func() error {
			if attempts++; killEvery == 0 || (attempts-1)%killEvery != 0 {
				return attempt()
			}

			leader := m.MustLead()
			killed := make(chan error)
			time.AfterFunc(time.Duration(seed.Rand.IntN(500))*time.Millisecond, func() { killed <- leader.Kill() })
			defer func() {
				must(m.t, <-killed)
				m.Restart(leader.Process)
				kills++
			}()
			return attempt()
		})
	}
	m.t.Logf("%s: %d results, %d refused attempts, %d leaders killed", what, n, attempts-n, kills)
}

// hasControls reports whether the test also shows that each result can be wrong without a pause. That depends on luck.
func hasControls() bool { return *form != "gate" }

// imbalance opens a snapshot in both databases, between Pause and Resume if paused is set. It returns 0 if each
// account has opposite balances.
func (m *moments) imbalance(paused bool) (total int64, err error) {
	ctx, cancel := context.WithTimeout(m.t.Context(), cluster.Patience)
	defer cancel()
	begin := [][]string{{"BEGIN ISOLATION LEVEL REPEATABLE READ", "SELECT 1"}, {"START TRANSACTION WITH CONSISTENT SNAPSHOT"}}
	conns := make([]*sql.Conn, len(begin))
	for i, db := range []*sql.DB{m.directBooks, m.plain} {
		conns[i], err = db.Conn(ctx)
		must(m.t, err)
		defer conns[i].Close()
		defer conns[i].ExecContext(ctx, "ROLLBACK")
	}

	var pause *pb.PauseResponse
	if paused {
		if pause, err = m.Client.Pause(ctx, &pb.PauseRequest{Participants: []string{bank, books}}); err != nil {
			return 0, err
		}
	}
	for i, conn := range conns {
		for _, statement := range begin[i] {
			_, err := conn.ExecContext(ctx, statement)
			must(m.t, err)
		}
	}
	if paused {
		if _, err := m.Client.Resume(ctx, &pb.ResumeRequest{Token: pause.GetToken()}); err != nil {
			return 0, err
		}
	}

	for _, conn := range conns {
		var sum int64
		must(m.t, conn.QueryRowContext(ctx, "SELECT sum(balance * (id + 1)) FROM account").Scan(&sum))
		total += sum
	}
	return total, nil
}

func (m *moments) testReports() {
	m.collect("snapshots", m.setup.snapshots, 25, func() error {
		total, err := m.imbalance(true)
		if total != 0 {
			m.t.Fatalf("a snapshot has half a transfer: its imbalance is %d", total)
		}
		return err
	})

	m.run("access", "grant", "client/report", "--pause", bank+","+books)
	credentials := m.write("report.pem", string(certs.For(auth.Client.Named("report")).PEM()))
	m.collect("the guide's report", 1, 0, func() error {
		report := exec.CommandContext(within(m.t), cluster.Program("report"), m.URL(m.Follower()), credentials)
		report.Env = append(os.Environ(), "BOOKS_DSN="+m.booksDSN(), "BANK_DSN="+m.dsn(""))
		out, err := report.CombinedOutput()
		if err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		if !strings.HasSuffix(string(out), "\ntotal 0\n") || strings.Contains(string(out), "bank 0\n") {
			m.t.Fatalf("the guide's report prints:\n%s", out)
		}
		return nil
	})

	m.collect("the guide's query for the instance", 1, 0, m.checkInstanceQuery)

	if hasControls() {
		m.control("snapshot", func() bool { total, _ := m.imbalance(false); return total != 0 })
	}
}

// checkInstanceQuery compares the result of the guide's query for MariaDB or MySQL with the response of Pause.
func (m *moments) checkInstanceQuery() error {
	pause, err := m.Client.Pause(within(m.t), &pb.PauseRequest{Participants: []string{bank}, LimitMs: 10})
	if err != nil {
		return err
	}

	_, statement, _ := strings.Cut(string(m.read("docs/guides/reports.md")), map[bool]string{false: "-- MariaDB\n", true: "-- MySQL\n"}[m.mysql.server.IsMySQL()])
	statement, _, _ = strings.Cut(statement, ";")
	var instance string
	must(m.t, m.plain.QueryRowContext(within(m.t), statement).Scan(&instance))
	if want := pause.GetDatabases()[0].GetInstance(); instance != want {
		m.t.Errorf("the guide's query names the instance %s, and Pause %s", instance, want)
	}
	return nil
}

// control fails the test unless one of many attempts without a pause gives a wrong result.
func (m *moments) control(what string, isWrong func() bool) {
	attempts := 0
	eventually.Within(m.t, 5*cluster.Patience, "a "+what+" without a pause is wrong", func() bool { attempts++; return isWrong() })
	m.t.Logf("control: %s %d without a pause is wrong", what, attempts)
}

// agree reports whether two databases have the same transfers, and at least one.
func (m *moments) agree(books, bank *sql.DB) bool {
	inBooks := m.ledger(books)
	total := "SELECT sum(balance) FROM account"
	return len(inBooks) > 0 && maps.Equal(inBooks, m.ledger(bank)) &&
		value(m.t, books, total) == strconv.Itoa(len(inBooks)) && value(m.t, bank, total) == strconv.Itoa(-len(inBooks))
}

// testDumps returns the directory of a complete dump.
func (m *moments) testDumps() (dir string) {
	parent := m.t.TempDir()
	wantNothingLeft := func() {
		if left, _ := filepath.Glob(dir + "*"); len(left) > 0 {
			m.t.Fatalf("a failed dump has left %v", left)
		}
	}
	dump := func(file string) error {
		dir = filepath.Join(parent, fmt.Sprint("dump-", m.work.NextNumber(), "-"))
		_, err := m.try("dump", dir, "--databases-file", file, "--credentials", m.job, "--limit", "5s")
		if err != nil {
			wantNothingLeft()
		}
		return err
	}

	// The first fails during the pause, and the second after it.
	swapped := m.write("swapped.yaml", fmt.Sprintf("%s: {postgres: %q}\n", bank, m.booksDSN()))
	m.awaitError("which the cluster does not use", func() error { return dump(swapped) })
	execute(m.t, m.postgres.admin, "CREATE TABLE secret ()")
	m.awaitError("permission denied for table secret", func() error { return dump(m.databasesFile) })
	execute(m.t, m.postgres.admin, "DROP TABLE secret")

	m.collect("dumps", m.setup.dumps, map[bool]int{true: 2}[hasControls()], func() error {
		err := dump(m.databasesFile)
		if err == nil {
			m.checkManifest(dir)
			if !m.stagingCopyAgrees(dir) {
				m.t.Fatalf("the dump %s has half a transfer", dir)
			}
		}
		return err
	})

	if hasControls() {
		m.control("dump", func() bool { return !m.stagingCopyAgrees(m.dumpWithoutPause()) })
	}
	return dir
}

// awaitError repeats a command that must fail, until it does so with the given text and not through a refused pause.
func (m *moments) awaitError(text string, command func() error) {
	m.t.Helper()
	eventually.NoError(m.t, func() error {
		switch err := command(); {
		case err == nil:
			m.t.Fatalf("a command has succeeded, and should say %q", text)
		case !strings.Contains(err.Error(), text):
			return err
		}
		return nil
	})
}

func (m *moments) checkManifest(dir string) {
	var manifest struct {
		Files []struct{ Name, SHA256 string }
	}
	must(m.t, json.Unmarshal(m.read(dir, "manifest.json"), &manifest))
	for _, f := range manifest.Files {
		if got := fmt.Sprintf("%x", sha256.Sum256(m.read(dir, f.Name))); got != f.SHA256 || len(manifest.Files) != 2 {
			m.t.Errorf("%s has the checksum %s, and the manifest is %v", f.Name, got, manifest)
		}
	}
}

func (m *moments) read(path ...string) []byte {
	content, err := os.ReadFile(filepath.Join(path...))
	must(m.t, err)
	return content
}

// dumpWithoutPause starts both dump programs at the same time.
func (m *moments) dumpWithoutPause() (dir string) {
	dir = m.t.TempDir()
	var errs [2]error
	var both sync.WaitGroup
	for i, args := range [][]string{
		{"pg_dump", "--format=custom", "--exclude-schema=concordat", "--file", filepath.Join(dir, "books.dump"), m.booksDSN()},
		m.mysql.client("mariadb-dump", "mysqldump", "--single-transaction", "--result-file", filepath.Join(dir, "bank.sql"), m.mysql.database),
	} {
		cmd := exec.CommandContext(within(m.t), args[0], args[1:]...)
		cmd.Env = append(os.Environ(), "MYSQL_PWD="+m.mysql.server.Password())
		both.Go(func() { errs[i] = cmd.Run() })
	}
	both.Wait()
	must(m.t, errors.Join(errs[:]...))
	return dir
}

// stagingCopyAgrees restores a dump into new databases, as the guide does.
func (m *moments) stagingCopyAgrees(dir string) bool {
	booksCopy, err := m.postgres.NewEmptyDatabase(within(m.t))
	must(m.t, err)
	command(m.t, "", "", "pg_restore", "--no-owner", "--no-acl", "--no-subscriptions", "--dbname", m.postgres.DSN(booksCopy, booksCopy), filepath.Join(dir, "books.dump"))
	bankCopy, err := m.mysql.server.NewEmptyDatabase(within(m.t))
	must(m.t, err)
	m.mysql.source(string(m.read(dir, "bank.sql")), bankCopy)

	inBooks := open(m.t, "postgres", m.postgres.DSN(booksCopy, booksCopy))
	inBank := open(m.t, "mysql", m.mysql.server.AdminDSN(bankCopy))
	defer inBooks.Close()
	defer inBank.Close()
	if len(query(m.t, inBooks, "SELECT 1 FROM pg_namespace WHERE nspname = 'concordat'")) > 0 {
		m.t.Error("a staging copy has the identity of the original")
	}
	return m.agree(inBooks, inBank)
}

// testRestoreInPlace restores a dump under the running cluster, as the guide does.
func (m *moments) testRestoreInPlace(dir string) {
	m.settle()
	command(m.t, "", "", "pg_restore", "--clean", "--if-exists", "--single-transaction", "--dbname", m.postgres.AdminDSN(m.postgres.database), filepath.Join(dir, "books.dump"))
	m.mysql.source(string(m.read(dir, "bank.sql")), m.mysql.database)
	m.startLoad()
	m.wantToContinue()
}

// wantToContinue checks that the running load commits, that the databases agree afterwards, and that no operator is needed.
func (m *moments) wantToContinue() {
	m.t.Helper()
	m.awaitCommits()
	m.settle()
	if !m.agree(m.directBooks, m.plain) {
		m.t.Fatal("the databases differ after new transfers")
	}
	m.awaitNoAlert()
	m.wantWorking()
}

// point is a restore point.
type point struct {
	file    string
	targets map[string]string
	// The transfers that the application knew to be committed before it, and the first one that began after it.
	earlier   []request
	firstLate int
}

func (m *moments) createPoint() (p point, _ error) {
	p.earlier = m.work.Matching(func(r request) bool { return r.Kind != plainSQL && r.Err == nil })
	p.file = filepath.Join(m.t.TempDir(), "point.json")
	p.targets = map[string]string{}
	out, err := m.try("restore-point", "create", p.file, "--credentials", m.job, "--limit", "5s")
	p.firstLate = m.work.NextNumber()

	for line := range strings.Lines(out) {
		if fields := strings.Fields(line); fields[0] == bank || fields[0] == books {
			p.targets[fields[0]] = fields[2]
		}
	}
	return p, err
}

func (m *moments) testPoints() {
	var points []point
	m.collect("restore points", m.setup.points+1, map[bool]int{true: 2}[hasControls()], func() error {
		defer m.prepareSlowTransfer()()
		p, err := m.createPoint()
		if err == nil {
			points = append(points, p)
		}
		return err
	})
	var unpaused map[string]string
	if hasControls() {
		unpaused = m.positionsWithoutPause()
	}
	m.stopLoad()
	m.postgres.archiveAll()
	m.mysql.archiveAll()

	if hasControls() {
		m.loseEverything(unpaused)
		if m.agree(m.directBooks, m.plain) {
			m.t.Error("control: a recovery to positions without a pause is exact")
		}
	}
	for _, p := range points[:m.setup.points] {
		m.loseEverything(p.targets)
		m.returnTo(p, points[m.setup.points])
	}
}

// positionsWithoutPause reads the positions of the two logs one after the other, with whole transfers in between.
// A transfer that only looks half committed would not do: a log can have its commit before a query sees it.
func (m *moments) positionsWithoutPause() map[string]string {
	inBank := m.mysql.position()
	m.awaitCommits()
	return map[string]string{bank: inBank, books: m.postgres.position()}
}

// loseEverything kills all processes, deletes all their data, and recovers the databases.
func (m *moments) loseEverything(targets map[string]string) {
	m.stopLoad()
	if m.Nodes[0].Running() { // after the control, nothing has started
		m.killConcordat()
	}
	for _, n := range m.Nodes {
		must(m.t, os.RemoveAll(filepath.Join(m.Dir, n.ID)))
	}
	m.postgres.recoverTo(targets[books])
	m.mysql.recoverTo(targets[bank])
}

func (m *moments) returnTo(p, other point) {
	restore := func(p point, dir string) error {
		_, err := m.try("restore-point", "restore", p.file, "--databases-file", m.databasesFile, "--id", "n1", "--data-dir", dir)
		return err
	}
	dir := filepath.Join(m.Dir, "n1")
	prepared := func() int { return len(m.prepared("mysql", m.admin())) + len(m.prepared("postgres", m.directBooks)) }
	before := prepared()
	m.awaitError("the database is not at this point", func() error { return restore(other, dir) })
	if after := prepared(); after != before || before == 0 {
		m.t.Fatalf("%d branches were prepared at the point, and %d after a refused command", before, after)
	}

	// The first run changes the databases, and its data directory is then lost, as if it had been interrupted.
	must(m.t, restore(p, m.t.TempDir()))
	m.awaitError("for another node", func() error {
		_, err := m.try("restore-point", "restore", p.file, "--databases-file", m.databasesFile, "--id", "n2", "--data-dir", m.t.TempDir())
		return err
	})
	must(m.t, restore(p, dir))
	must(m.t, restore(p, dir))

	transfers := m.ledger(m.directBooks)
	if !m.agree(m.directBooks, m.plain) || prepared() > 0 {
		m.t.Fatalf("after the return, the databases differ, or %d branches are prepared", prepared())
	}
	for _, r := range p.earlier {
		if !transfers[r.Number] {
			m.t.Errorf("the point lacks the earlier %v", r)
		}
	}
	for number := range transfers {
		if number >= p.firstLate {
			m.t.Errorf("the point has the later transfer %d", number)
		}
	}
	m.t.Logf("returned to a point with %d transfers and %d prepared branches; its file has %d bytes", len(transfers), before, len(m.read(p.file)))

	execute(m.t, m.postgres.admin, "ALTER SYSTEM RESET synchronous_standby_names")
	execute(m.t, m.postgres.admin, "SELECT pg_reload_conf()")
	m.restartConcordat()
	m.startApplication(m.dsn(""), m.booksDSN())
	m.wantToContinue()
	m.awaitError("a cluster has used it since", func() error { return restore(p, m.t.TempDir()) })
}
