package schema_test

import (
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

func onlyMariaDB(t *testing.T) {
	if myServer.IsMySQL() {
		t.Skip("only MariaDB has this restriction")
	}
}

// useOwnServer replaces the shared MariaDB or MySQL server for one test, which must not be parallel.
func useOwnServer(t *testing.T, options ...string) {
	own, err := startMyServer(t.Context(), options...)
	must(t, err)
	shared := myServer
	myServer = own
	t.Cleanup(func() {
		myServer = shared
		_ = own.Close()
	})
}

func TestUnsafeDDLNeedsConsent(t *testing.T) {
	testgroup.NewestMariaDB(t)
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
	useOwnServer(t, "--version=11.1.3-MariaDB")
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
	testgroup.NewestMariaDB(t)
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
