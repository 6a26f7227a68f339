package schema_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// TestFiltersOfTheBinaryLog compares the verdict on each filter with what happens to a replica. The primary has one database
// for each combination. They are set up before the filter exists, because setup refuses some of them.
func TestFiltersOfTheBinaryLog(t *testing.T) {
	useOwnServer(t, "--log-bin=changes", "--relay-log=relay", "--binlog-format=ROW", "--sync-binlog=1")
	template := myServer
	var names []string
	for range 4 {
		d := newMySQL(t)
		d.do(d.app, "ALTER TABLE item ADD id serial PRIMARY KEY")
		must(d, d.setup())
		names = append(names, d.name)
	}
	must(t, template.Stop())

	for _, option := range []string{"binlog-do-db", "binlog-ignore-db"} {
		t.Run(option, func(t *testing.T) {
			// The filter separates the first two from their journals. It names both halves of the third, and neither of the fourth.
			var filters []string
			for _, database := range []string{names[0], "concordat_" + names[1], names[2], "concordat_" + names[2]} {
				filters = append(filters, "--"+option+"="+database)
			}
			myServer = cloneServer(t, template, filters...)
			replica := cloneServer(t, template, "--server-id=2")
			awaitReplica := follow(t, replica)

			for i, name := range names {
				d := reopenMySQL(t, name)
				isSafe := i >= 2
				a := d.serve()

				// An agent settles its branches whatever the filter is.
				branch := d.prepare()
				_, err := a.SettleApplications(d.Context(), []sqldb.ApplicationDecision{{Branch: branch, Commit: true}})
				must(d, err)
				d.want(d.root, "SELECT COUNT(*) FROM item", "1")
				if isSafe {
					must(d, d.setup())
				}

				awaitReplica()
				onReplica := d.connectTo(replica.AdminDSN(name))
				rows := d.text(onReplica, "SELECT COUNT(*) FROM item")
				markers := d.text(onReplica, "SELECT COUNT(*) FROM $.marker")
				staysPrepared := d.try(onReplica, "XA ROLLBACK "+xid(branch)) == nil
				if isConsistent := rows == markers && !staysPrepared; isConsistent != isSafe {
					d.Errorf("%s: the replica has %s rows and %s markers, and staysPrepared is %v", name, rows, markers, staysPrepared)
				}

				found := d.find(d.checkAs("root"), "filters of the binary log")
				if isSafe {
					d.wantFinding(schema.Findings{found}, found.Subject, schema.Passed, "")
					d.mentions(d.finding(a, found.Subject), "FINE")
					continue
				}
				d.mentions(found, strings.ReplaceAll(option, "-", "_"), "rebuild the replicas and take a new backup")
				d.mentions(d.setup(), "nothing was changed", found.String())
				d.mentions(d.finding(a, found.Subject), "BROKEN "+found.Message())
				wantPages(t, schema.Findings{found})
			}
		})
	}
}

func cloneServer(t *testing.T, stopped *dbserver.MariaDB, options ...string) *dbserver.MariaDB {
	server, err := stopped.Clone(t.Context(), options...)
	must(t, err)
	t.Cleanup(func() { _ = server.Close() })
	return server
}

// follow makes a clone the replica of myServer. The function that it returns waits until it has applied the whole log.
func follow(t *testing.T, replica *dbserver.MariaDB) (await func()) {
	status, source, change, options := "SHOW MASTER STATUS", "master", "CHANGE MASTER", ""
	if myServer.IsMySQL() {
		server, err := myschema.ReadServer(t.Context(), myServer.Admin())
		must(t, err)
		status, source, change, options = server.SQLBinaryLogStatus(), "source", "CHANGE REPLICATION SOURCE", ", get_source_public_key = 1"
	}

	position := func() (file string, offset int) {
		columns := []any{&file, &offset, new(any), new(any)}
		if myServer.IsMySQL() {
			columns = append(columns, new(any))
		}
		must(t, myServer.Admin().QueryRow(status).Scan(columns...))
		return file, offset
	}

	file, offset := position()
	for _, statement := range []string{
		fmt.Sprintf("%s TO %s_host = '127.0.0.1', %[2]s_user = 'root', %[2]s_port = %d, %[2]s_password = '%[4]s', %[2]s_log_file = '%[5]s', %[2]s_log_pos = %[6]d%s",
			change, source, myServer.Port(), myServer.Password(), file, offset, options),
		"START REPLICA",
	} {
		_, err := replica.Admin().Exec(statement)
		must(t, err)
	}

	return func() {
		file, offset := position()
		eventually.NoError(t, func() error {
			var events int
			err := replica.Admin().QueryRow(fmt.Sprintf("SELECT COALESCE(%s_pos_wait('%s', %d, 1), -1)", source, file, offset)).Scan(&events)
			if err == nil && events < 0 {
				return errors.New("the replica has stopped, or is behind")
			}
			return err
		})
	}
}
