package postgres

import (
	"fmt"
	"net"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// pgbouncer starts pgbouncer, configured as in docs/operate/databases.md, for a new database and returns its DSN.
func pgbouncer(t *testing.T, mode string, settings ...string) string {
	t.Helper()
	name, _ := newDatabase(t, server)
	return pgbouncerFor(t, name, mode, settings...)
}

// pgbouncerFor is like pgbouncer, for a database that exists.
func pgbouncerFor(t *testing.T, name, mode string, settings ...string) string {
	t.Helper()
	skip.IfMissing(t, skip.NeedsProgram("pgbouncer", "pgbouncer"))
	port, reservation, err := localcluster.ReservePort()
	must(t, err)
	t.Cleanup(func() { _ = reservation.Close() })
	u, err := url.Parse(server.DSN(name, name))
	must(t, err)
	file := filepath.Join(dbserver.OpenTemp(t), "pgbouncer.ini")
	text := fmt.Sprintf("[databases]\n%s = host=%s port=%s user=%s password=%s pool_mode=%s pool_size=40\n"+
		"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = %d\nauth_type = any\nunix_socket_dir =\n%s\n",
		name, u.Hostname(), u.Port(), name, server.Password(), mode, port, strings.Join(settings, "\n"))
	must(t, os.WriteFile(file, []byte(text), 0o644))
	cmd := exec.Command("pgbouncer", file)
	if os.Geteuid() == 0 { // pgbouncer refuses to run as root
		cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: 65534, Gid: 65534}}
	}
	must(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Process.Kill(); _ = cmd.Wait() })
	address := fmt.Sprintf("127.0.0.1:%d", port)
	eventually.NoError(t, func() error {
		c, err := net.Dial("tcp", address)
		if err == nil {
			_ = c.Close()
		}
		return err
	})
	return fmt.Sprintf("postgres://%s@%s/%s?sslmode=disable", name, address, name)
}

// Session mode needs no further pgbouncer settings.
func TestPgbouncerInSessionMode(t *testing.T) {
	dsn := pgbouncer(t, "session")
	s := mustOpen(t, Options{Name: "a", DSN: dsn})
	if err := tryOpen(t, Options{Name: "a", DSN: strings.Replace(dsn, "?", "none?", 1)}); err == nil || participant.IsTransient(err) {
		t.Errorf("a database that pgbouncer does not know: %v", err)
	}
	branchtest.Bind(t, s)
	for range 5 {
		if result := mustRun(t, s, next(sql("SELECT $1::bytea", `\x00ff`))); !strings.Contains(result, `"AP8="`) {
			t.Error(result)
		}
	}
}

// Open rejects transaction mode and names the setting, in whichever order the pooler reuses sessions.
func TestPgbouncerInTransactionMode(t *testing.T) {
	for _, order := range []string{"server_round_robin = 0", "server_round_robin = 1"} {
		err := tryOpen(t, Options{Name: "a", DSN: pgbouncer(t, "transaction", order)})
		if err == nil || !strings.Contains(err.Error(), "pool_mode = session") || participant.IsTransient(err) {
			t.Errorf("%s: %v", order, err)
		}
	}
}

// Applications work in transaction mode. Two clients share one session, and each finds nothing of the other's branch.
func TestFunctionsThroughPgbouncer(t *testing.T) {
	b, s := openStore(t, Options{})
	dsn := pgbouncerFor(t, b.name, "transaction", "max_db_connections = 1")
	x := app{t, connect(t, dsn)}
	y := app{t, connect(t, dsn)}
	const session = `SELECT concat_ws(' ', pg_backend_pid(), current_setting('lock_timeout'), current_setting('idle_in_transaction_session_timeout'),
		(SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()))`
	before := y.text(session)
	run := newRun()
	x.do("BEGIN", sqlBegin(run, false), sqlAdd("k"))
	branch := x.prepare()
	y.want(session, before)
	y.fails(sqlName, "YC003")
	y.fails(sqlBegin(run, false), "YC001")
	y.do("COMMIT PREPARED '" + branch.Name + "'")
	x.want(sqlOutcome(branch), "committed")
	mustDecide(t, s, commitOf(branch), done)
}
