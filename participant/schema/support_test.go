package schema_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/dbserver"
)

func onlyMariaDB(t *testing.T) {
	if myServer.IsMySQL() {
		t.Skip("only MariaDB has this restriction")
	}
}

// useOwnMariaDB replaces the shared server for one test, which must not be parallel.
func useOwnMariaDB(t *testing.T, options ...string) {
	own, err := dbserver.StartMariaDB(t.Context(), options...)
	must(t, err)
	shared := myServer
	myServer = own
	t.Cleanup(func() {
		myServer = shared
		_ = own.Close()
	})
}

// wantRisk checks that setup and doctor name exactly these tables. The agent's user cannot read them.
func (d *database) wantRisk(a agent, subject, tables string) {
	d.Helper()
	d.mentions(d.finding(a, subject), "ADVICE "+tables+":")
	d.mentions(d.plan().Warnings, subject+": "+tables+":")
}

func TestRiskyTablesAreNamed(t *testing.T) {
	onBoth(t, func(d *database) {
		a := d.setUpAndServe()
		if d.isPostgres {
			d.mentions(d.finding(a, "unlogged tables"), "FINE")
			d.do(d.app, "CREATE UNLOGGED TABLE cache (n serial PRIMARY KEY)")
			d.wantRisk(a, "unlogged tables", "public.cache")
			return
		}

		d.mentions(d.finding(a, "FULLTEXT indexes"), "FINE")
		d.do(d.app, "CREATE TABLE article (id INT PRIMARY KEY, a TEXT, b TEXT, FULLTEXT (a, b))")
		d.wantRisk(a, "FULLTEXT indexes", "article")

		if myServer.IsMySQL() {
			d.do(d.app, "CREATE TABLE events (id INT PRIMARY KEY) PARTITION BY HASH (id) PARTITIONS 2")
		} else {
			d.do(d.app, "CREATE TABLE by_time (id INT PRIMARY KEY) WITH SYSTEM VERSIONING",
				"CREATE TABLE `by-ïd` (a BIGINT UNSIGNED AS ROW START, b BIGINT UNSIGNED AS ROW END, n INT, PERIOD FOR SYSTEM_TIME (a, b)) WITH SYSTEM VERSIONING")
			d.wantRisk(a, "tables versioned by transaction id", "by-ïd")
		}

		// The shared MariaDB has no binary log, and so no replicas.
		inapplicable := map[bool]string{true: "online DDL", false: "tables without a primary key"}[myServer.IsMySQL()]
		if plan := d.plan(); plan.Err() != nil || strings.Contains(fmt.Sprint(plan.Warnings), inapplicable) || d.finding(a, inapplicable) != "" {
			d.Errorf("this server should get no warning about %s: %v, %v", inapplicable, plan.Err(), plan.Warnings)
		}
	})
}

func TestReplicatedTablesNeedAKey(t *testing.T) {
	if !myServer.IsMySQL() {
		useOwnMariaDB(t, "--log-bin")
	}
	d := newMySQL(t)
	d.do(d.app, "CREATE TABLE keyed (n INT PRIMARY KEY)", "CREATE TABLE as_good (n INT NOT NULL UNIQUE)",
		"CREATE TABLE nullable (m INT NOT NULL, n INT, UNIQUE (m, n))", "CREATE VIEW v AS SELECT 1", "/*M! CREATE SEQUENCE s */ /*!80000 DO 0 */")
	d.wantRisk(d.setUpAndServe(), "tables without a primary key", "item, nullable")
}

func TestUnsafeDDLNeedsConsent(t *testing.T) {
	onBoth(t, func(d *database) {
		d.options.AllowExperimentalMariaDB = false
		if d.isPostgres || myServer.IsMySQL() {
			must(d, d.setup())
			return
		}
		d.mentions(d.setup(), "nothing was changed", "lose the committed writes", "drain --migration", "--allow-experimental-mariadb")

		// The consent is stored, and covers partitioned tables too.
		d.do(d.app, "CREATE TABLE events (id INT PRIMARY KEY) PARTITION BY HASH (id) PARTITIONS 2")
		d.options.AllowExperimentalMariaDB = true
		must(d, d.setup())
		d.options.AllowExperimentalMariaDB = false
		submitted := d.serveWork(func() {})
		earlier := d.prepare()

		// Only setup demands it.
		d.do(d.root, "DELETE FROM $.allowed WHERE name = 'experimental'")
		branchtest.MustRun(d, submitted, branchtest.NextRaw(""))
		a := d.serve()
		d.commit(a, earlier)
		d.commit(a, d.prepare())
		d.mentions(d.finding(a, "online DDL"), "ADVICE", "drain --migration")
		d.mentions(d.setup(), "--allow-experimental-mariadb")
	})
}

func TestUntestedSeriesNeedsConsent(t *testing.T) {
	onlyMariaDB(t)
	useOwnMariaDB(t, "--version=11.1.3-MariaDB")
	d := newMySQL(t)
	d.mentions(d.setup(), "nothing was changed", "--allow-untested-mariadb 11.1")

	for _, invalid := range []string{"10.6", "11", "11.1.3", "11.01", "11.1'"} {
		d.options.AllowUntestedMariaDB = []string{"11.1", invalid}
		d.mentions(d.setup(), "is not a release series")
	}
	d.options.AllowUntestedMariaDB = []string{"11.0"}
	d.mentions(d.setup(), "--allow-untested-mariadb 11.1")

	d.options.AllowUntestedMariaDB = []string{"11.1"}
	must(d, d.setup())
	d.options.AllowUntestedMariaDB = nil
	a := d.setUpAndServe()
	d.commit(a, d.prepare())
	d.mentions(d.finding(a, "version"), "ADVICE", "not been tested with MariaDB 11.1")

	agent := d.connect(d.options.AgentUser)
	d.do(agent, "SET ROLE concordat_$DB")
	d.mentions(d.try(agent, "INSERT INTO $.allowed VALUES ('MariaDB 99.0')"), "denied")
	d.mentions(d.try(d.app, "INSERT INTO $.allowed VALUES ('MariaDB 99.0')"), "denied")
}

// Only a server that resets the connection id needs a privileged definer.
func TestDefinerRestoresTheConnectionID(t *testing.T) {
	onlyMariaDB(t)
	d := newMySQL(t)
	probe := d.connect("root")
	d.do(probe, "SET pseudo_slave_mode = 1", "XA START '$DB'", "INSERT INTO item VALUES (0)", "XA END '$DB'", "XA PREPARE '$DB'", "XA ROLLBACK '$DB'")
	resetsID := d.text(probe, "SELECT CONNECTION_ID()") == "0"

	d.adminUser = d.name + "_admin"
	d.do(d.root, "CREATE USER $DB_admin IDENTIFIED BY '"+myServer.Password()+"'", "CREATE ROLE $DB_dba", "GRANT ALL ON *.* TO $DB_dba WITH GRANT OPTION",
		"GRANT $DB_dba TO $DB_admin", "SET DEFAULT ROLE $DB_dba FOR $DB_admin") // a definer's roles do not apply
	if resetsID {
		d.mentions(d.setup(), "GRANT BINLOG REPLAY, EXECUTE ON *.* TO `$DB_admin`@`%`")
		d.do(d.root, "GRANT BINLOG REPLAY, EXECUTE ON *.* TO $DB_admin")
	}
	a := d.setUpAndServe()
	d.commit(a, d.prepare())

	d.do(d.root, "DROP USER $DB_admin")
	if resetsID {
		d.mentions(d.finding(a, "concordat_restore_connection_id"), "BROKEN", "concordat database setup")
		branch, err := d.begin()()
		d.mentions(err, "YC002", "cannot restore the connection id")
		d.do(d.root, "XA ROLLBACK "+xid(branch))

		d.adminUser = "root"
		must(d, d.setup())
	}
	d.commit(a, d.prepare())
	if finding := d.finding(a, "concordat_restore_connection_id"); strings.HasPrefix(finding, "BROKEN") {
		d.Error(finding)
	}
}
