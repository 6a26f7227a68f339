package schema_test

import (
	"context"
	"database/sql"
	"fmt"
	"net"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"

	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// catalog is a query for the schemas, users and grants that setup may create. PostgreSQL's owner role serves all tests.
func (d *database) catalog() string {
	return either(d,
		`SELECT nspname FROM pg_namespace UNION SELECT rolname FROM pg_roles WHERE rolname <> 'concordat_owner' ORDER BY 1`,
		`SELECT CAST(schema_name AS BINARY) FROM information_schema.schemata UNION SELECT User FROM mysql.user
		UNION SELECT CONCAT(User, Db) FROM mysql.db UNION SELECT CONCAT(User, Db, Table_name) FROM mysql.tables_priv
		UNION SELECT CONCAT(User, Db, Routine_name) FROM mysql.procs_priv ORDER BY 1`)
}

func TestFromNothingToACommitAndBack(t *testing.T) {
	onBoth(t, func(d *database) {
		other := newDatabase(d.T, d.isPostgres)
		before := d.text(d.root, d.catalog())
		d.options.AgentUser = schema.DefaultAgentUser
		other.options.AgentUser = schema.DefaultAgentUser
		d.do(d.app, "ALTER TABLE item ADD id serial PRIMARY KEY") // as doctor advises for a server with a binary log

		a := d.setUpAndServe()
		branch := d.prepare()
		must(d, d.setup()) // it can be repeated beside a prepared branch
		d.commit(a, branch)
		d.want(d.app, "SELECT count(*) FROM item", "1")

		findings, err := a.Diagnose(d.Context())
		must(d, err)
		for _, f := range findings {
			// MariaDB always gets the first two of these warnings, and a release candidate the third.
			isAboutTheRelease := slices.Contains([]string{"online DDL", "trusted users", "version"}, f.GetSubject()) && f.GetLevel() == pb.Finding_ADVICE
			isHiddenFromTheAgent := !d.isPostgres && f.GetLevel() == pb.Finding_UNKNOWN
			if f.GetLevel() != pb.Finding_FINE && !isAboutTheRelease && !isHiddenFromTheAgent {
				d.Errorf("doctor finds: %v", f)
			}
		}

		// The agent's user stays for as long as a database needs it.
		must(d, other.setup())
		must(d, d.remove(time.Minute, false))
		other.commit(other.serve(), other.prepare())
		must(d, other.remove(time.Minute, false))
		d.want(d.root, d.catalog(), before)
		d.want(d.app, "SELECT count(*) FROM item", "1")
	})
}

func TestPlanNamesTheOwningCluster(t *testing.T) {
	onBoth(t, func(d *database) {
		must(d, d.setup())
		d.do(d.root, "INSERT INTO $.participant (name, incarnation, cluster_id) VALUES ('p', 'first', 'c1')")
		if clusters := d.plan().Clusters; len(clusters) != 1 || clusters["p"] != "c1" {
			d.Errorf("the plan has the clusters %v", clusters)
		}
	})
}

func TestAgentChangesNoSchema(t *testing.T) {
	onBoth(t, func(d *database) {
		before := d.text(d.root, d.catalog())
		d.options.AgentUser = d.adminUser // it would have the rights
		d.openFails("not set up", "concordat database setup")
		d.want(d.root, d.catalog(), before)
	})
}

func TestAllProblemsAreReportedBeforeAnyChange(t *testing.T) {
	onBoth(t, func(d *database) {
		if d.isPostgres {
			d.do(d.root, "CREATE PUBLICATION everything FOR ALL TABLES")
		} else {
			d.do(d.root, "SET GLOBAL innodb_flush_log_at_trx_commit = 2")
			defer d.do(d.root, "SET GLOBAL innodb_flush_log_at_trx_commit = 1")
		}
		ofServer := either(d, "publication everything", "innodb_flush_log_at_trx_commit")
		before := d.text(d.root, d.catalog())

		d.options.AgentPassword = ""
		d.options.AppUsers = []string{"misspelled"}
		d.mentions(d.setup(), ofServer, "--agent-password-file", "misspelled")
		d.mentions(d.plan().Warnings, "cannot take part in interactive transactions: $DB.")
		d.adminUser = d.name
		d.mentions(d.setup(), ofServer, "use the DSN of a")
		d.want(d.root, d.catalog(), before)
	})
}

// runClient passes a script to the server's command-line client, as the administrator.
func (d *database) runClient(script string) {
	d.Helper()
	client := either(d,
		exec.Command("psql", "-Xq", "-v", "ON_ERROR_STOP=1", d.dsn(d.adminUser)),
		exec.Command("mariadb", "--no-defaults", "--host=127.0.0.1", fmt.Sprint("--port=", myServer.Port()), "--user=root"))
	client.Stdin = strings.NewReader(script)
	client.Env = append(os.Environ(), "MYSQL_PWD="+myServer.Password())
	if out, err := client.CombinedOutput(); err != nil {
		d.Fatalf("%v: %s", err, out)
	}
}

func TestPrintedSQLDoesTheSetup(t *testing.T) {
	onBoth(t, func(d *database) {
		before := d.text(d.root, d.catalog())
		script := d.plan().Script
		d.want(d.root, d.catalog(), before)
		if strings.Contains(script, d.options.AgentPassword) {
			d.Error("the script has the password")
		}

		d.mentions(script, either(d, "SET LOCAL lock_timeout = '5s';", "lock_wait_timeout = 5"))
		d.runClient(script)
		a := d.serve()
		d.commit(a, d.prepare())
		d.mentions(d.finding(a, either(d, "schema concordat", "schema")), "FINE")
	})
}

// Flyway refuses a schema that has objects but no history, and its command clean drops all that it finds.
func TestMigrationToolsFindNothingOfOurs(t *testing.T) {
	onBoth(t, func(d *database) {
		a := d.setUpAndServe()
		own := either(d, "current_schema()", "DATABASE()")
		d.want(d.app, "SELECT table_name FROM information_schema.tables WHERE table_schema = "+own, "item")
		d.want(d.app, "SELECT routine_name FROM information_schema.routines WHERE routine_schema = "+own, "")

		if !d.isPostgres {
			d.do(d.app, "DROP DATABASE $DB", "CREATE DATABASE $DB", "CREATE TABLE $DB.item (n int)")
		}
		d.commit(a, d.prepare())
	})
}

func TestOnlySetupRepairsARoutine(t *testing.T) {
	d := newMySQL(t)
	must(d, d.setup())
	d.do(d.root, "DROP PROCEDURE $.end_branch", "ALTER PROCEDURE $.mark_branch SQL SECURITY DEFINER")

	a := d.serve()
	d.mentions(d.finding(a, "schema"), "BROKEN")
	must(d, d.setup())
	d.mentions(d.finding(a, "schema"), "FINE")
	d.commit(a, d.prepare())
}

// pg_restore --no-acl leaves the grants out, and pg_dump --schema-only the version.
func TestSetupAfterAPartialDump(t *testing.T) {
	d := newPostgres(t)
	must(d, d.setup())

	d.do(d.root, "TRUNCATE $.migration")
	const advice = "DROP SCHEMA concordat CASCADE"
	d.mentions(d.setup(), advice)
	d.mentions(d.remove(0, true), advice)
	d.do(d.root, advice)
	must(d, d.setup())

	d.do(d.root, "REVOKE ALL ON SCHEMA concordat FROM PUBLIC", "REVOKE ALL ON ALL TABLES IN SCHEMA concordat FROM PUBLIC", "REVOKE ALL ON ALL ROUTINES IN SCHEMA concordat FROM PUBLIC")
	a := d.setUpAndServe()
	d.commit(a, d.prepare())

	d.do(d.root, "REVOKE ALL ON $.setting FROM $DB")
	d.mentions(d.finding(a, "application roles"), "GRANT SELECT ON concordat.setting TO $DB")
	must(d, d.setup())
	d.commit(a, d.prepare())
}

// With sql_safe_updates, the server refuses an UPDATE or DELETE that uses no key.
// The agent's advice for the same error, followed here, would give the application the agent's privileges.
func TestSetupWithTheApplicationsDSNAdvisesAnAdministrator(t *testing.T) {
	onBoth(t, func(d *database) {
		must(d, d.setup())
		d.adminUser = d.name
		err := d.setup()
		d.mentions(err, "use the DSN of")
		if strings.Contains(fmt.Sprint(err), "--agent-user") {
			d.Error(err)
		}
	})
}

func TestServerWithSafeUpdates(t *testing.T) {
	d := newMySQL(t)
	d.do(d.root, "SET GLOBAL sql_safe_updates = 1")
	defer d.do(d.root, "SET GLOBAL sql_safe_updates = 0")

	a := d.setUpAndServe()
	d.commit(a, d.prepare())
	must(d, d.remove(time.Minute, false))
}

// A subscriber that lacks a published table stops replicating all tables.
func TestPublicationOfAllTables(t *testing.T) {
	d := newPostgres(t)
	d.do(d.root, "CREATE PUBLICATION items FOR TABLE item")
	must(d, d.plan().Err())

	d.do(d.root, "CREATE PUBLICATION everything FOR ALL TABLES")
	d.mentions(d.setup(), "publication everything", "each subscribing database", "Debezium with schema.exclude.list=concordat", "--allow-published")

	d.options.AllowPublished = true
	a := d.setUpAndServe()
	d.commit(a, d.prepare())
	d.mentions(d.finding(a, "logical replication"), "ADVICE", "everything")
}

// Group Replication and some services for blue/green upgrades refuse a table without a primary key.
func TestEveryTableHasAPrimaryKey(t *testing.T) {
	onBoth(t, func(d *database) {
		must(d, d.setup())
		ours := "table_schema = '" + either(d, "concordat", "concordat_"+d.name) + "'"
		d.want(d.root, "SELECT count(*) > 0 AND count(*) = (SELECT count(*) FROM information_schema.table_constraints WHERE constraint_type = 'PRIMARY KEY' AND "+ours+") "+
			"FROM information_schema.tables WHERE "+ours, either(d, "true", "1"))
	})
}

func TestWithheldFunctionsAreNamed(t *testing.T) {
	d := newPostgres(t)
	must(d, d.setup())
	d.do(d.root, "REVOKE EXECUTE ON FUNCTION pg_postmaster_start_time, pg_control_system FROM PUBLIC")
	d.openFails("pg_control_system(), pg_postmaster_start_time()", "managed services")

	_, advice, _ := strings.Cut(fmt.Sprint(d.setup()), "run: ")
	advice, _, _ = strings.Cut(advice, " (see ")
	d.do(d.root, advice)
	d.commit(d.setUpAndServe(), d.prepare())
}

func TestAdministratorWhoIsNoSuperuser(t *testing.T) {
	d := newManagedPostgres(t)
	a := d.setUpAndServe()
	must(d, d.setup())
	d.commit(a, d.prepare())

	d.mentions(d.remove(time.Minute, false), "stop the agents")
	d.do(d.root, "GRANT pg_signal_backend TO customer")
	must(d, d.remove(time.Minute, false))
	d.want(d.root, "SELECT rolname FROM pg_roles WHERE rolname LIKE 'concordat%'", "")
}

// The administrator of a managed MariaDB or MySQL server has a list of privileges, and not all of them.
func TestAdministratorWithAListOfPrivileges(t *testing.T) {
	d := newMySQL(t)
	d.adminUser = d.name + "_customer"
	d.options.AgentUser = schema.DefaultAgentUser
	d.do(d.root, "CREATE USER $DB_customer IDENTIFIED BY '"+myServer.Password()+"'",
		`GRANT SELECT, INSERT, UPDATE, DELETE, CREATE, DROP, RELOAD, PROCESS, REFERENCES, INDEX, ALTER, SHOW DATABASES, CREATE TEMPORARY TABLES,
		LOCK TABLES, EXECUTE, REPLICATION SLAVE, REPLICATION CLIENT, CREATE VIEW, SHOW VIEW, CREATE ROUTINE, ALTER ROUTINE, CREATE USER, EVENT, TRIGGER
		/*M!110800 , BINLOG REPLAY */ /*!80000 , XA_RECOVER_ADMIN, ROLE_ADMIN */ ON *.* TO $DB_customer WITH GRANT OPTION`)
	before := d.text(d.root, d.catalog())

	d.commit(d.setUpAndServe(), d.prepare())
	must(d, d.remove(time.Minute, false))
	d.want(d.root, d.catalog(), before)
}

// The agent joins the groups of its applications' roles, and pg_hba.conf can treat their members differently.
func TestSetupDoesNotLockOutTheAgentOfAnotherDatabase(t *testing.T) {
	first, d := newPostgres(t), newPostgres(t)
	must(first, first.setup())
	d.options.AgentUser = first.options.AgentUser

	d.do(d.root, "CREATE ROLE $DB_staff", "GRANT $DB_staff TO $DB")
	d.mentions(d.plan().Warnings, "joins $DB_staff", "pg_hba.conf")

	d.do(d.root, "CREATE ROLE rds_iam", "GRANT rds_iam TO $DB_staff")
	defer d.do(d.root, "DROP ROLE rds_iam")
	d.mentions(d.setup(), "would join rds_iam", "--agent-user NAME")
	d.want(d.root, "SELECT pg_has_role('"+first.options.AgentUser+"', 'rds_iam', 'MEMBER')::text", "false")

	// Both ways out that the error names.
	d.options.AgentUser = d.name + "_agent"
	d.mentions(d.plan().Warnings, "joins rds_iam")
	must(d, d.plan().Err())
	d.options.AgentUser = first.options.AgentUser
	d.do(d.root, "GRANT rds_iam TO "+d.options.AgentUser)
	must(d, d.setup())
}

func TestUsersOfMariaDBAreListed(t *testing.T) {
	if myServer.IsMySQL() {
		t.Skip("MySQL shows prepared branches only with XA_RECOVER_ADMIN")
	}
	d := newMySQL(t)
	d.do(d.root, "CREATE USER $DB_guest")
	users := d.find(d.checkAs("root"), "trusted users")
	d.mentions(users.Objects, "$DB_guest@%")
	d.mentions(d.plan().Warnings, users.String())
	d.mentions(d.finding(d.setUpAndServe(), "trusted users"), "must be trusted", users.Objects[0])
}

func TestReadersOfTheBinaryLogAreNamed(t *testing.T) {
	if !myServer.IsMySQL() {
		t.Skip("only the MySQL server of the tests has a binary log")
	}
	d := newMySQL(t)
	a := d.setUpAndServe()
	d.do(d.root, "GRANT REPLICATION SLAVE ON *.* TO $DB@'127.0.0.1'")

	// The driver logs in, and the test then asks for the log on the same socket.
	socket, err := net.Dial("tcp", myServer.Address())
	must(d, err)
	cfg, err := mysql.ParseDSN(d.dsn(d.name))
	must(d, err)
	cfg.DialFunc = func(context.Context, string, string) (net.Conn, error) { return socket, nil }
	connector, err := mysql.NewConnector(cfg)
	must(d, err)
	pool := sql.OpenDB(connector)
	defer pool.Close()
	reader, err := pool.Conn(d.Context())
	must(d, err)
	defer reader.Close()
	defer d.do(d.root, "KILL "+d.text(reader, "SELECT CONNECTION_ID()"))

	d.do(reader, "SET @source_binlog_checksum = @@GLOBAL.binlog_checksum")
	const comBinlogDump = "\x0b\x00\x00\x00" + "\x12" + "\x04\x00\x00\x00" + "\x00\x00" + "\x07\x00\x00\x00" // header, command, position, flags, server id
	_, err = socket.Write([]byte(comBinlogDump))
	must(d, err)
	_, err = socket.Read(make([]byte, 1))
	must(d, err)

	d.mentions(d.finding(a, "readers of the binary log"), "ADVICE user $DB:", "gh-ost and Debezium apply or publish", "two-table outbox")
	d.mentions(d.plan().Warnings, "readers of the binary log: user $DB:")
}

func TestSetupNoticesAWrongPassword(t *testing.T) {
	withAgent(t, func(d *database, _ agent) {
		d.options.VerifyPassword = true
		for password, want := range map[string]bool{d.options.AgentPassword: false, "outdated": true} {
			d.options.AgentPassword = password
			plan := d.plan()
			if found := fmt.Sprint(plan.Problems, plan.Warnings); strings.Contains(found, "rejects the given password") != want {
				d.Errorf("the password is wrong: %v, but setup finds %s", want, found)
			}
		}
	})
}
