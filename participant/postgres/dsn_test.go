package postgres

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/concordat-tx/concordat/participant/schema/pgschema"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// A password that is not percent-encoded is parsed correctly or rejected. It never leaks into an error or host
// name.
func TestUnencodedPassword(t *testing.T) {
	const special = "@/:#?%&=+ '\\,[]"
	for _, a := range special {
		for _, b := range special {
			password := "sec" + string(a) + "ret" + string(b) + "wxyz"
			dsn := "postgres://shop:" + password + "@127.0.0.1:5432/shop?sslmode=disable"
			config, err := pgschema.ParseDSN(dsn)
			switch {
			case err != nil:
				if text := err.Error(); strings.Contains(text, "sec") || strings.Contains(text, "ret") || strings.Contains(text, "wxyz") {
					t.Errorf("%s: %v", dsn, err)
				}
			case config.ConnConfig.Host != "127.0.0.1" || config.ConnConfig.Database != "shop" || config.ConnConfig.Password != password:
				t.Errorf("%s: host %s, database %s, password %s", dsn, config.ConnConfig.Host, config.ConnConfig.Database, config.ConnConfig.Password)
			}
		}
	}
}

// New connections use a rotated password, from Options.Password or from a passfile.
func TestPasswordChanges(t *testing.T) {
	name, dsn := newDatabase(t, server)
	admin := connect(t, server.AdminDSN("postgres"))
	var password atomic.Value
	passfile := filepath.Join(t.TempDir(), "pgpass")
	change := func(to string) {
		t.Helper()
		password.Store(to)
		must(t, os.WriteFile(passfile, []byte("*:*:*:*:"+to+"\n"), 0o600))
		do(t, admin, fmt.Sprintf("ALTER ROLE %s PASSWORD '%s'", name, to))
	}
	change("first")
	dsn = strings.Replace(dsn, ":"+server.Password()+"@", "@", 1)
	for what, o := range map[string]Options{
		"Options.Password": {DSN: dsn, Password: func(context.Context) (string, error) { return password.Load().(string), nil }},
		"passfile":         {DSN: dsn + "?passfile=" + passfile},
	} {
		t.Run(what, func(t *testing.T) {
			o.Name = "a"
			change("first")
			s := mustOpen(t, o)
			change("second")
			do(t, admin, fmt.Sprintf("SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE usename = '%s'", name))
			eventually.NoError(t, func() error { // each terminated session fails once
				_, err := s.Identity(within(t))
				return err
			})
		})
	}
}

func TestClientCertificateIsPresented(t *testing.T) {
	dir := auth.Directory(t.TempDir())
	must(t, dir.Create())
	file := dir.File(auth.Admin)
	certificate, err := tls.LoadX509KeyPair(file, file)
	must(t, err)
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)

	// The server accepts the SSLRequest, and hangs up after the handshake.
	handshake := func() error {
		conn, err := listener.Accept()
		if err != nil {
			return err
		}
		defer conn.Close()
		_, _ = io.ReadFull(conn, make([]byte, 8))
		_, _ = conn.Write([]byte("S"))
		return tls.Server(conn, &tls.Config{Certificates: []tls.Certificate{certificate}, ClientAuth: tls.RequireAnyClientCert}).Handshake()
	}
	var serving sync.WaitGroup
	serving.Go(func() { err = handshake() })

	dsn := fmt.Sprintf("postgres://ann@%s/shop?sslmode=require&sslcert=%s&sslkey=%[2]s", listener.Addr(), file)
	_, openErr := Open(within(t), Options{Name: "a", DSN: dsn})
	must(t, listener.Close())
	if serving.Wait(); err != nil {
		t.Errorf("the server reports %v, and the agent %v", err, openErr)
	}
}
