//go:build soak

package failover

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/test/support/database"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/document"
)

// The branches that are prepared on the primary commit on the replica, without a drain or a command.
func switchoverWithPreparedBranches(s *system) {
	transfers := s.keepPrepared()
	start := time.Now()
	s.switchover()
	s.follow()
	transfers.release()

	s.reportOutage(start)
	s.reportPause()
	s.wantNothingLost()
}

// newReplica returns a procedure in which a physical copy with prepared branches replaces the group's replica.
func newReplica(copyPrimary func(s *system)) func(s *system) {
	return func(s *system) {
		transfers := s.keepPrepared()
		start := time.Now()
		copyPrimary(s)
		s.wantPrepared(transfers.ids)
		transfers.release()
		s.reportOutage(start)
		s.wantCompleteReplica()
	}
}

// wantCompleteReplica ends a test with a switchover, so that the audit is that of the replica.
func (s *system) wantCompleteReplica() {
	s.t.Helper()
	s.switchover()
	s.follow()
	s.wantNothingLost()
}

func copyByBaseBackup(s *system) {
	g := s.group.(*postgresGroup)
	must(s.t, g.other.Stop())
	g.startStandby()
}

func copyByMariaDBBackup(s *system) {
	g := s.group.(*mysqlGroup)
	replica := g.startCopy(func(to *database.MariaDB) error {
		backup := func(args ...string) error {
			return to.Run(within(s.t), "mariadb-backup", append([]string{"--no-defaults", "--target-dir", to.Dir()}, args...)...)
		}
		must(s.t, backup("--backup", "--host=127.0.0.1", fmt.Sprint("--port=", g.current.Port()), "--user=root", "--password="+g.current.Password()))
		return backup("--prepare")
	})

	// The file has the name of a binary log, a position in it, and the GTID.
	files, _ := filepath.Glob(filepath.Join(replica.Dir(), "*_binlog_info")) // its prefix depends on the version
	if len(files) != 1 {
		s.t.Fatalf("want one file with the backup's position, got %v", files)
	}
	position, err := os.ReadFile(files[0])
	must(s.t, err)
	execute(s.t, replica.Admin(), "SET GLOBAL gtid_slave_pos = '"+strings.Fields(string(position))[2]+"'")
	g.replaceReplica(replica)
}

func copyByClone(s *system) {
	g := s.group.(*mysqlGroup)
	execute(s.t, g.admin(), "INSTALL PLUGIN clone SONAME 'mysql_clone.so'")
	g.replaceReplica(g.startCopy(func(to *database.MariaDB) error {
		_, err := g.admin().ExecContext(within(s.t), "CLONE LOCAL DATA DIRECTORY '"+to.Dir()+"'")
		return err
	}))
}

// A dump has no prepared branches, so the drain must wait for them.
func replicaFromDump(s *system) {
	g := s.group.(*mysqlGroup)
	template, err := g.template()
	must(s.t, err)
	replica := clone(s.t, template, append(g.options, "--log-bin=changes", "--sync-binlog=1", "--server-id=3")...)
	connectTo := func(server *dbserver.MariaDB) string {
		return fmt.Sprint(" --no-defaults --host 127.0.0.1 --user root --port ", server.Port())
	}

	admin := s.newAdministrator(g.current.AdminDSN(g.database), "MYSQL_PWD="+g.current.Password())
	transfers := s.keepPrepared()
	start := time.Now()
	admin.Run(admin.block("mariadb-dump", "mariadb-dump", "mariadb-dump"+connectTo(g.current)), func() { admin.releaseWhenNamed(transfers) })
	s.reportOutage(start)

	admin.Run(document.Commands("mariadb"+connectTo(replica)+" --init-command 'SET sql_log_bin = 0' <replica.sql"), nil)
	g.replaceReplica(replica)
	s.wantCompleteReplica()
}

// startCopy starts a third server with the options of the primary, on the data that copyData provides.
func (g *mysqlGroup) startCopy(copyData func(to *database.MariaDB) error) *dbserver.MariaDB {
	server, err := g.current.StartCopy(within(g.t), []string{"--server-id=3"}, copyData)
	must(g.t, err)
	closeWithTest(g.t, &server.Server, server.Close)
	return server
}

// replaceReplica lets a server follow the primary instead of the group's replica.
func (g *mysqlGroup) replaceReplica(server *dbserver.MariaDB) {
	must(g.t, g.other.Kill())
	g.other = server
	g.startReplication()
}
