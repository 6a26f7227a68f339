package failover

import (
	"database/sql"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// mysqlGroup is MariaDB or MySQL with replication by GTID, which the test manages itself. The replica gets the
// database through the binary log, so it shares no file with the primary.
type mysqlGroup struct {
	t *testing.T
	flavor
	database string
	// After a promotion, other is the former primary.
	current, other *dbserver.MariaDB
}

// flavor is what differs between MariaDB and MySQL.
type flavor struct {
	template func() (*dbserver.MariaDB, error)
	options  []string
	// For semisynchronous replication: the options of each server, and the status variable that counts the replicas.
	semisyncPrimary, semisyncReplica []string
	semisyncReplicas                 string
	// readOnly is the variable that stops the writes of applications and agents.
	readOnly string
	// follow is a format for the primary's port and password.
	follow string
	// written is the variable with all that a primary has logged, and received the column of SHOW REPLICA STATUS with all
	// that a replica has. awaitApplied is a format for either, and returns 0 once that is applied.
	written, received, awaitApplied string
	// hasApplied is a format like awaitApplied, and returns 1 or 0 at once.
	hasApplied string
}

func startMariaDB(t *testing.T, synchronous bool) group { return mariaDBFlavor.start(t, synchronous) }

var mariaDBFlavor = flavor{
	template:         newMariaDB,
	options:          []string{"--binlog-format=ROW", "--log-slave-updates"},
	semisyncPrimary:  []string{"--rpl-semi-sync-master-wait-point=AFTER_SYNC", "--rpl-semi-sync-master-timeout=3600000", "--rpl-semi-sync-master-enabled"},
	semisyncReplica:  []string{"--rpl-semi-sync-slave-enabled"},
	semisyncReplicas: "Rpl_semi_sync_master_clients",
	readOnly:         "read_only",
	follow: "CHANGE MASTER TO master_host = '127.0.0.1', master_port = %d, master_user = 'root', master_password = '%s', " +
		"master_connect_retry = 1, master_use_gtid = slave_pos",
	written:      "@@gtid_binlog_pos",
	received:     "Gtid_IO_Pos",
	awaitApplied: "MASTER_GTID_WAIT('%s')",
	hasApplied:   "MASTER_GTID_WAIT('%s', 0) = 0",
}

func startMySQL(t *testing.T, synchronous bool) group { return mySQLFlavor.start(t, synchronous) }

var mySQLFlavor = flavor{
	template:         newMySQL,
	options:          []string{"--gtid-mode=ON", "--enforce-gtid-consistency"},
	semisyncPrimary:  []string{"--plugin-load=semisync_source.so", "--rpl-semi-sync-source-timeout=3600000", "--rpl-semi-sync-source-enabled"},
	semisyncReplica:  []string{"--plugin-load=semisync_replica.so", "--rpl-semi-sync-replica-enabled"},
	semisyncReplicas: "Rpl_semi_sync_source_clients",
	readOnly:         "super_read_only",
	follow: "CHANGE REPLICATION SOURCE TO source_host = '127.0.0.1', source_port = %d, source_user = 'root', source_password = '%s', " +
		"source_connect_retry = 1, source_auto_position = 1, get_source_public_key = 1",
	written:      "@@gtid_executed",
	received:     "Retrieved_Gtid_Set",
	awaitApplied: "WAIT_FOR_EXECUTED_GTID_SET('%s')",
	hasApplied:   "GTID_SUBSET('%s', @@gtid_executed)",
}

func (f flavor) start(t *testing.T, synchronous bool) group {
	template, err := f.template()
	skip.IfMissing(t, err)
	primary := []string{"--server-id=1"}
	replica := []string{"--server-id=2"}
	if synchronous {
		primary = append(primary, f.semisyncPrimary...)
		replica = append(replica, f.semisyncReplica...)
	}
	options := append([]string{"--log-bin=changes", "--relay-log=relay", "--sync-binlog=1"}, f.options...)
	g := &mysqlGroup{t: t, flavor: f}
	g.current = clone(t, template, slices.Concat(options, primary)...)
	g.other = clone(t, template, slices.Concat(options, replica)...)

	g.startReplication()
	if synchronous {
		awaitRow(t, g.admin(), "SHOW STATUS WHERE Variable_name = '"+f.semisyncReplicas+"' AND Value = 1")
	}
	g.database, err = g.current.NewEmptyDatabase(within(t))
	must(t, err)

	// The acceptance of the replica's user also covers the replicas that follow, on either server.
	awaitRow(t, g.admin(), "SELECT id FROM information_schema.processlist WHERE command LIKE 'Binlog Dump%'")
	setup := schema.Options{AgentUser: g.database, AppUsers: []string{g.database}}
	if err := g.current.Setup(within(t), g.database, setup); !strings.Contains(fmt.Sprint(err), "readers of the binary log: user root") {
		t.Fatalf("a first setup beside a replica: %v", err)
	}
	setup.Accept = []string{schema.BinlogReaders}
	must(t, g.current.Setup(within(t), g.database, setup))
	return g
}

func (g *mysqlGroup) startReplication() {
	execute(g.t, g.other.Admin(), "SET GLOBAL read_only = ON", fmt.Sprintf(g.follow, g.current.Port(), g.current.Password()), "START REPLICA")
}

func clone(t *testing.T, stopped *dbserver.MariaDB, options ...string) *dbserver.MariaDB {
	server, err := stopped.Clone(within(t), options...)
	must(t, err)
	closeWithTest(t, &server.Server, server.Close)
	return server
}

func (g *mysqlGroup) kind() string     { return "mysql" }
func (g *mysqlGroup) entrance() string { return g.primary() }
func (g *mysqlGroup) primary() string  { return g.current.Address() }
func (g *mysqlGroup) admin() *sql.DB   { return g.current.Admin() }
func (g *mysqlGroup) stall()           { execute(g.t, g.other.Admin(), "STOP REPLICA IO_THREAD") }
func (g *mysqlGroup) pause()           { must(g.t, g.current.Pause()) }
func (g *mysqlGroup) crash()           { must(g.t, g.current.Kill()) }
func (g *mysqlGroup) restart()         { must(g.t, g.current.Restart(within(g.t))) }

func (g *mysqlGroup) dsn(address string) string {
	return strings.Replace(g.current.DSN(g.database, g.current.Password(), g.database), g.primary(), address, 1)
}

func (g *mysqlGroup) switchover() {
	execute(g.t, g.admin(), "SET GLOBAL "+g.readOnly+" = ON")

	// A transaction that has already written could still be prepared.
	sessions := "SELECT id FROM information_schema.processlist WHERE user = '" + g.database + "'"
	for _, session := range query(g.t, g.admin(), sessions) {
		_, _ = g.admin().ExecContext(within(g.t), "KILL "+session["id"]) // it may have ended
		eventually.True(g.t, "a killed session ends", func() bool { return len(query(g.t, g.admin(), sessions+" AND id = "+session["id"])) == 0 })
	}

	g.catchUp()
	g.promote()
}

func (g *mysqlGroup) catchUp() { g.apply(value(g.t, g.admin(), g.written)) }

func (g *mysqlGroup) apply(position string) {
	if result := value(g.t, g.other.Admin(), fmt.Sprintf(g.awaitApplied, position)); result != "0" {
		g.t.Fatalf("the replica has not applied %s: %s, %v", position, result, g.replicaStatus())
	}
}

func (g *mysqlGroup) replicaStatus() map[string]string {
	return query(g.t, g.other.Admin(), "SHOW REPLICA STATUS")[0]
}

// awaitReceived waits until the replica's relay log has all that an idle primary has logged.
func (g *mysqlGroup) awaitReceived() {
	eventually.True(g.t, "the replica has received everything", func() bool {
		// Since MySQL 9.7, the template has GTIDs too. Both servers have those from the start.
		writtenByServer := strings.Split(value(g.t, g.admin(), g.written), ",\n")
		return slices.Contains(writtenByServer, g.replicaStatus()[g.received])
	})
}

func (g *mysqlGroup) promote() {
	g.endReplication()
	g.makeWritable()
}

func (g *mysqlGroup) endReplication() {
	g.stall()
	g.apply(g.replicaStatus()[g.received])
	execute(g.t, g.other.Admin(), "STOP REPLICA", "RESET REPLICA ALL")
}

func (g *mysqlGroup) detach() (address string, admin *sql.DB) {
	g.catchUp()
	g.endReplication()
	execute(g.t, g.other.Admin(), "SET GLOBAL read_only = OFF")
	return g.other.Address(), g.other.Admin()
}

// makeWritable makes the replica the primary, whatever it has still to apply.
func (g *mysqlGroup) makeWritable() {
	g.current, g.other = g.other, g.current
	execute(g.t, g.admin(), "SET GLOBAL read_only = OFF")
}

// applyRestOfRelayLog lets a server that was made writable too early catch up, as docs/operate/failover.md says.
// It returns how often it had to skip the XA COMMIT of a branch that the agent had already committed.
func (g *mysqlGroup) applyRestOfRelayLog() (skipped int) {
	execute(g.t, g.admin(), "START REPLICA SQL_THREAD")
	eventually.NoError(g.t, func() error {
		status := query(g.t, g.admin(), "SHOW REPLICA STATUS")[0]
		if statements := g.howToSkipRepeatedCommit(status); statements != nil {
			session, err := g.admin().Conn(within(g.t))
			must(g.t, err)
			defer session.Close()
			for _, statement := range append(statements, "START REPLICA SQL_THREAD") {
				_, err := session.ExecContext(within(g.t), statement)
				must(g.t, err)
			}
			skipped++
		}

		if value(g.t, g.admin(), fmt.Sprintf(g.hasApplied, status[g.received])) != "1" {
			return fmt.Errorf("the relay log is not applied: %v", status)
		}
		return nil
	})
	return skipped
}

// howToSkipRepeatedCommit returns the statements of the guide, or nil unless replication has stopped with XAER_NOTA.
func (g *mysqlGroup) howToSkipRepeatedCommit(status map[string]string) []string {
	const unknownXID = "1397"
	if status["Slave_SQL_Running"] == "No" && status["Last_SQL_Errno"] == unknownXID {
		return []string{"SET GLOBAL sql_slave_skip_counter = 1"}
	}

	// MySQL has several workers. Its status may show the error of one that has stopped because another has failed.
	if status["Replica_SQL_Running"] == "No" {
		failed := query(g.t, g.admin(), "SELECT applying_transaction AS gtid FROM performance_schema.replication_applier_status_by_worker WHERE last_error_number = "+unknownXID)
		if len(failed) > 0 {
			return []string{"SET gtid_next = '" + failed[0]["gtid"] + "'", "BEGIN", "COMMIT", "SET gtid_next = 'AUTOMATIC'"}
		}
	}
	return nil
}

func (g *mysqlGroup) snapshot() (restore func()) {
	restoreServer := snapshotOf(g.t, &g.current.Server, &g.other.Server)
	return func() {
		restoreServer()
		// Without its replica, a semisynchronous primary would confirm no write.
		for _, variable := range query(g.t, g.admin(), "SHOW VARIABLES LIKE 'rpl_semi_sync_%_enabled'") {
			execute(g.t, g.admin(), "SET GLOBAL "+variable["Variable_name"]+" = OFF")
		}
	}
}
