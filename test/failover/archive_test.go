package failover

import (
	"database/sql"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/database"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// This file has servers with the usual physical backups: a base backup, and an archive of the log.

// command runs a program, and returns its standard output. password is that of the servers that it connects to.
func command(t *testing.T, password string, stdin string, args ...string) string {
	t.Helper()
	var stderr strings.Builder
	cmd := exec.CommandContext(cluster.Within(t, 10*cluster.Patience), args[0], args[1:]...) // it may replay minutes of load
	cmd.Env = append(os.Environ(), "PGPASSWORD="+password, "MYSQL_PWD="+password)
	cmd.Stdin = strings.NewReader(stdin)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%s: %v\n%s", args[0], err, stderr.String())
	}
	return string(out)
}

// needPrograms skips or fails the test unless the programs of a Debian package are in $PATH.
func needPrograms(t *testing.T, pkg string, programs ...string) {
	for _, name := range programs {
		if _, err := exec.LookPath(name); err != nil {
			skip.IfMissing(t, &skip.Missing{What: name, Packages: []string{pkg}})
		}
	}
}

// newArchive returns a directory that the user of a server can write.
func newArchive(t *testing.T) string {
	dir := dbserver.OpenTemp(t)
	must(t, os.Chmod(dir, 0o777))
	return dir
}

// replaceData loses a server with its data, and puts a copy of the directory base in their place.
func replaceData(t *testing.T, s *database.Server, base string) {
	must(t, s.Kill())
	must(t, os.RemoveAll(s.Dir()))
	must(t, s.Run(within(t), "cp", "-Rp", base, s.Dir()))
}

// archivedPostgres is PostgreSQL with pg_basebackup and an archive_command, or with pgBackRest.
type archivedPostgres struct {
	*dbserver.Postgres
	t          *testing.T
	archive    string
	pgBackRest bool
	database   string
	admin      *sql.DB
}

func startArchivedPostgres(t *testing.T, pgBackRest bool) *archivedPostgres {
	p := &archivedPostgres{t: t, archive: newArchive(t), pgBackRest: pgBackRest}
	settings := map[string]string{"archive_mode": "on", "archive_command": "'cp %p " + p.archive + "/%f'"}
	if pgBackRest {
		needPrograms(t, "pgbackrest", "pgbackrest")
		settings["archive_command"] = "'" + strings.Join(p.backRest("archive-push", "%p"), " ") + "'"
		settings["unix_socket_directories"] = "'" + p.archive + "'"
	}

	var err error
	p.Postgres, err = dbserver.StartPostgres(settings)
	must(t, err)
	closeWithTest(t, &p.Server, p.Close)
	p.database, err = p.NewDatabase(within(t))
	must(t, err)
	p.admin = open(t, "postgres", p.AdminDSN(p.database))

	if pgBackRest {
		config := fmt.Sprintf("[global]\nrepo1-path=%s/repo\nlock-path=%[1]s/lock\nlog-level-file=off\nstart-fast=y\ncompress-type=none\nrepo1-retention-full=1\n"+
			"[books]\npg1-path=%s\npg1-port=%d\npg1-socket-path=%[1]s\npg1-user=admin\n", p.archive, p.Dir(), p.Port())
		must(t, os.WriteFile(filepath.Join(p.archive, "pgbackrest.conf"), []byte(config), 0o644))
		p.asServer(p.backRest("stanza-create")...)
	}
	return p
}

func (p *archivedPostgres) backRest(args ...string) []string {
	return append([]string{"pgbackrest", "--config=" + filepath.Join(p.archive, "pgbackrest.conf"), "--stanza=books"}, args...)
}

func (p *archivedPostgres) asServer(args ...string) {
	must(p.t, p.Run(within(p.t), "env", append([]string{"PGPASSWORD=" + p.Password()}, args...)...))
}

func (p *archivedPostgres) takeBase() {
	if p.pgBackRest {
		p.asServer(p.backRest("backup", "--type=full")...)
		return
	}
	p.asServer("pg_basebackup", "--pgdata", filepath.Join(p.archive, "base"), "--checkpoint=fast", "--no-sync", "--dbname", p.AdminDSN("postgres"))
}

func (p *archivedPostgres) position() string {
	return value(p.t, p.admin, "pg_current_wal_insert_lsn()::text")
}

// archiveAll returns when the archive has the whole log.
func (p *archivedPostgres) archiveAll() {
	last := value(p.t, p.admin, "pg_walfile_name(pg_switch_wal())")
	awaitRow(p.t, p.admin, "SELECT 1 FROM pg_stat_archiver WHERE last_archived_wal >= '"+last+"'")
}

// recoverTo replaces the server by one that is recovered to an LSN. That one archives nothing, so it can be repeated.
// Without pgBackRest, it also names a synchronous standby that does not exist, as the base backup of a primary would.
func (p *archivedPostgres) recoverTo(lsn string) {
	if p.pgBackRest {
		must(p.t, p.Kill())
		must(p.t, os.RemoveAll(p.Dir()))
		p.asServer(p.backRest("restore", "--type=lsn", "--target="+lsn, "--target-action=promote", "--archive-mode=off")...)
	} else {
		replaceData(p.t, &p.Server, filepath.Join(p.archive, "base"))
		settings := fmt.Sprintf("restore_command = 'cp %s/%%f %%p'\nrecovery_target_lsn = '%s'\nrecovery_target_action = promote\narchive_mode = off\n", p.archive, lsn)
		settings += "synchronous_standby_names = 'lost'\n"
		must(p.t, os.WriteFile(filepath.Join(p.Dir(), "postgresql.auto.conf"), []byte(settings), 0o644))
		p.asServer("touch", filepath.Join(p.Dir(), "recovery.signal"))
	}
	must(p.t, p.Restart(within(p.t)))
	awaitRow(p.t, p.admin, "SELECT 1 WHERE NOT pg_is_in_recovery()")
}

// archivedMySQL is MariaDB with mariadb-backup, or MySQL with a copy of the stopped server. It has no replica, so of the
// methods of group it has only those that describe it.
type archivedMySQL struct {
	group
	server   *dbserver.MariaDB
	t        *testing.T
	archive  string
	database string
	base     string // FILE:POSITION at which the base backup ends
}

func startArchivedMySQL(t *testing.T, template func() (*dbserver.MariaDB, error)) *archivedMySQL {
	stopped, err := template()
	skip.IfMissing(t, err)
	m := &archivedMySQL{t: t, archive: newArchive(t), server: clone(t, stopped, "--log-bin=changes", "--server-id=1", "--sync-binlog=1", "--binlog-format=ROW")}
	m.database, err = m.server.NewDatabase(within(t))
	must(t, err)

	if !m.server.IsMySQL() {
		needPrograms(t, "mariadb-client", "mariadb-dump", "mariadb-binlog")
		needPrograms(t, "mariadb-backup", "mariadb-backup")
	}
	return m
}

func (m *archivedMySQL) kind() string    { return "mysql" }
func (m *archivedMySQL) primary() string { return m.server.Address() }
func (m *archivedMySQL) admin() *sql.DB  { return m.server.Admin() }
func (m *archivedMySQL) dsn(string) string {
	return m.server.DSN(m.database, m.server.Password(), m.database)
}

// mysqlClient returns the command line of one of the programs of MariaDB or MySQL, as root.
func mysqlClient(server *database.Server, mariaDB, mySQL string, args ...string) []string {
	name := map[string]string{"MariaDB": mariaDB, "MySQL": mySQL}[server.Name]
	return append([]string{name, "--no-defaults", "--host=127.0.0.1", fmt.Sprint("--port=", server.Port()), "--user=root"}, args...)
}

func (m *archivedMySQL) client(mariaDB, mySQL string, args ...string) []string {
	return mysqlClient(&m.server.Server, mariaDB, mySQL, args...)
}

// source executes a script.
func (m *archivedMySQL) source(script string, args ...string) {
	command(m.t, m.server.Password(), script, m.client("mariadb", "mysql", args...)...)
}

func (m *archivedMySQL) takeBase() {
	base := filepath.Join(m.archive, "base")
	if m.server.IsMySQL() {
		m.base = m.position()
		must(m.t, m.server.Stop())
		must(m.t, m.server.Run(within(m.t), "cp", "-Rp", m.server.Dir(), base))
		must(m.t, m.server.Restart(within(m.t)))
		return
	}

	backup := m.client("mariadb-backup", "", "--password="+m.server.Password(), "--backup", "--target-dir="+base)
	must(m.t, m.server.Run(within(m.t), backup[0], backup[1:]...))
	must(m.t, m.server.Run(within(m.t), "mariadb-backup", "--no-defaults", "--prepare", "--target-dir="+base))
	infos, err := filepath.Glob(filepath.Join(base, "*_binlog_info"))
	must(m.t, err)
	info, err := os.ReadFile(infos[0])
	must(m.t, err)
	m.base = strings.Join(strings.Fields(string(info))[:2], ":")
}

func (m *archivedMySQL) position() string {
	status := query(m.t, m.admin(), map[bool]string{false: "SHOW MASTER STATUS", true: "SHOW BINARY LOG STATUS"}[m.server.IsMySQL()])[0]
	return status["File"] + ":" + status["Position"]
}

func (m *archivedMySQL) archiveAll() {
	execute(m.t, m.admin(), "FLUSH BINARY LOGS")
	files, err := filepath.Glob(filepath.Join(m.server.Dir(), "changes.0*"))
	must(m.t, err)
	command(m.t, "", "", slices.Concat([]string{"cp"}, files, []string{m.archive})...)
}

// recoverTo replaces the server by one that is recovered to FILE:POSITION.
func (m *archivedMySQL) recoverTo(target string) {
	replaceData(m.t, &m.server.Server, filepath.Join(m.archive, "base"))
	must(m.t, m.server.Restart(within(m.t)))

	first, start, _ := strings.Cut(m.base, ":")
	last, stop, _ := strings.Cut(target, ":")
	files, err := filepath.Glob(filepath.Join(m.archive, "changes.0*"))
	must(m.t, err)
	files = slices.DeleteFunc(files, func(path string) bool { return filepath.Base(path) < first || filepath.Base(path) > last })
	read := m.client("mariadb-binlog", "mysqlbinlog")[:2]
	m.source(command(m.t, "", "", slices.Concat(read, []string{"--start-position=" + start, "--stop-position=" + stop}, files)...))
}
