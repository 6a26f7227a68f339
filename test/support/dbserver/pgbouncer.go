package dbserver

import (
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// poolSize is the most sessions of a Pgbouncer, unless its settings have another default_pool_size.
const poolSize = 5

// Pgbouncer is a PgBouncer with one pool, whose sessions all have the same role and database.
type Pgbouncer struct {
	Address        string
	role, database string
}

// DSN returns the pooled address of the database.
func (b Pgbouncer) DSN() string {
	return fmt.Sprintf("postgres://%s@%s/%s?sslmode=disable", b.role, b.Address, b.database)
}

// StartPgbouncer runs PgBouncer in front of p until the test ends. settings are lines of its configuration, such as
// "pool_mode = transaction".
func (p *Postgres) StartPgbouncer(t testing.TB, role, database string, settings ...string) Pgbouncer {
	t.Helper()
	skip.IfMissing(t, skip.NeedsProgram("pgbouncer", "pgbouncer"))
	port, reservation, err := localcluster.ReservePort()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = reservation.Close() })

	file := filepath.Join(OpenTemp(t), "pgbouncer.ini")
	text := fmt.Sprintf("[databases]\n%s = host=127.0.0.1 port=%d user=%s password=%s\n"+
		"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = %d\nauth_type = any\nunix_socket_dir =\ndefault_pool_size = %d\n%s\n",
		database, p.Port(), role, p.Password(), port, poolSize, strings.Join(settings, "\n"))
	if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}

	cmd := exec.Command("pgbouncer", file)
	if os.Geteuid() == 0 { // pgbouncer refuses to run as root
		cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: 65534, Gid: 65534}}
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = cmd.Process.Kill(); _ = cmd.Wait() })

	b := Pgbouncer{Address: fmt.Sprint("127.0.0.1:", port), role: role, database: database}
	eventually.NoError(t, func() error {
		conn, err := net.Dial("tcp", b.Address)
		if err == nil {
			_ = conn.Close()
		}
		return err
	})
	return b
}

// sqlLeftovers lists what clients have left on a session: settings, a role, advisory locks and prepared statements.
// PgBouncer itself sets application_name and client_encoding for each client.
const sqlLeftovers = `SELECT pg_catalog.array_to_string(ARRAY(
	SELECT name FROM pg_catalog.pg_settings WHERE source OPERATOR(pg_catalog.=) 'session' AND setting OPERATOR(pg_catalog.<>) reset_val
		AND name OPERATOR(pg_catalog.<>) ALL ('{application_name,client_encoding}')
	UNION ALL SELECT 'role' WHERE current_user OPERATOR(pg_catalog.<>) session_user
	UNION ALL SELECT 'lock' FROM pg_catalog.pg_locks WHERE locktype OPERATOR(pg_catalog.=) 'advisory' AND pid OPERATOR(pg_catalog.=) pg_catalog.pg_backend_pid()
	UNION ALL SELECT statement FROM pg_catalog.pg_prepared_statements), ', ')`

// ExpectClean acts as an application on the pool: it borrows all sessions at once, and fails the test if one has
// leftovers.
func (b Pgbouncer) ExpectClean(t testing.TB) {
	t.Helper()
	for range poolSize {
		conn, err := pgconn.Connect(t.Context(), b.DSN())
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close(t.Context())
		defer func() { _ = conn.Exec(t.Context(), "ROLLBACK").Close() }() // PgBouncer would otherwise discard the session

		results, err := conn.Exec(t.Context(), "BEGIN; "+sqlLeftovers).ReadAll()
		if err != nil {
			t.Fatal(err)
		}
		if left := results[1].Rows[0][0]; len(left) > 0 {
			t.Errorf("a session of the pool keeps: %s", left)
		}
	}
}

// Balance runs a TCP load balancer until the test ends, and returns b's DSN with its address. target returns the address
// for each new connection, counted from 0.
func (b Pgbouncer) Balance(t testing.TB, target func(connection int) string) string {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = listener.Close() })

	forward := func(to, from net.Conn) {
		_, _ = io.Copy(to, from)
		_ = to.Close()
	}
	go func() {
		for n := 0; ; n++ {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			server, err := net.Dial("tcp", target(n))
			if err != nil {
				_ = client.Close()
				continue
			}
			go forward(client, server)
			go forward(server, client)
		}
	}()

	b.Address = listener.Addr().String()
	return b.DSN()
}
