package dump

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// startBalancer returns an address that leads each new connection to the current target.
func startBalancer(t *testing.T, target *atomic.Value) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = listener.Close() })

	pipe := func(to, from net.Conn) {
		defer to.Close()
		_, _ = io.Copy(to, from)
	}
	go func() {
		for in, err := listener.Accept(); err == nil; in, err = listener.Accept() {
			if out, err := net.Dial("tcp", target.Load().(string)); err == nil {
				go pipe(in, out)
				go pipe(out, in)
			}
		}
	}()
	return listener.Addr().String()
}

func TestDumpFailsOnAnotherServer(t *testing.T) {
	start := func() *dbserver.MariaDB {
		server, err := dbserver.StartMariaDB(t.Context())
		skip.IfMissing(t, err)
		t.Cleanup(func() { _ = server.Close() })
		return server
	}
	run := func(server *dbserver.MariaDB, statements ...string) {
		for _, statement := range statements {
			if _, err := server.Admin().Exec(statement); err != nil {
				t.Fatal(err)
			}
		}
	}
	primary, replica := start(), start()
	for _, server := range []*dbserver.MariaDB{primary, replica} {
		run(server, "CREATE DATABASE bank", "CREATE TABLE bank.t (n int PRIMARY KEY)", "CREATE USER reader IDENTIFIED BY 'secret'", "GRANT ALL ON *.* TO reader")
	}
	run(primary, "INSERT INTO bank.t VALUES (4711)")

	var target atomic.Value
	db := Database{Participant: "bank", MySQL: "reader:secret@tcp(" + startBalancer(t, &target) + ")/bank?tls=preferred"}
	dumpFrom := func(server *dbserver.MariaDB) (string, error) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		dir := t.TempDir()
		target.Store(primary.Address())
		j, err := prepare(ctx, db, dir)
		if err != nil {
			t.Fatal(err)
		}
		defer j.output.Close()

		target.Store(server.Address())
		if err = j.openSnapshot(ctx); err == nil {
			err = j.finish()
		}
		content, _ := os.ReadFile(filepath.Join(dir, j.Name))
		return string(content), err
	}

	if content, err := dumpFrom(primary); err != nil || !strings.Contains(content, "(4711)") {
		t.Errorf("from the primary: %v\n%s", err, content)
	}
	if _, err := dumpFrom(replica); !errors.Is(err, errOtherServer) {
		t.Errorf("from a replica without rows: %v", err)
	}
	run(replica, "INSERT INTO bank.t VALUES (1)")
	if _, err := dumpFrom(replica); !errors.Is(err, errOtherServer) {
		t.Errorf("from a replica with rows: %v", err)
	}
}
