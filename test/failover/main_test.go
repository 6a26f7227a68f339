package failover

import (
	"context"
	"crypto/rand"
	"errors"
	"flag"
	"io"
	"log"
	"os"
	"sync"
	"testing"

	"github.com/go-sql-driver/mysql"

	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
)

var form = flag.String("form", "gate", "which tests exist: gate, short or full")

var must = branchtest.Must

// within returns a context for one step of a test.
func within(t testing.TB) context.Context { return cluster.Within(t, cluster.Patience) }

// The first test that needs one of these servers starts it. booksServer has the database books of each test. The others
// are stopped, and tests clone them, which is much faster than an installation.
var (
	booksServer = shared(func() (*dbserver.Postgres, error) {
		return dbserver.StartPostgres(map[string]string{"max_connections": "400"})
	})
	newMariaDB = shared(func() (*dbserver.MariaDB, error) { return stopped(dbserver.StartMariaDB(context.Background())) })
	newMySQL   = shared(func() (*dbserver.MariaDB, error) { return stopped(dbserver.StartMySQL(context.Background())) })
)

// sharedServers has the servers that TestMain must close, as keys.
var sharedServers sync.Map

func shared[Server io.Closer](start func() (Server, error)) func() (Server, error) {
	return sync.OnceValues(func() (Server, error) {
		server, err := start()
		if err == nil {
			sharedServers.Store(server, nil)
		}
		return server, err
	})
}

func stopped(server *dbserver.MariaDB, err error) (*dbserver.MariaDB, error) {
	if err != nil {
		return nil, err
	}
	if err := server.Stop(); err != nil {
		return nil, errors.Join(err, server.Close())
	}
	return server, nil
}

func TestMain(m *testing.M) {
	_ = mysql.SetLogger(&mysql.NopLogger{})                          // it would log every broken connection
	_ = os.Setenv("CONCORDAT_SIGNING_KEYS", rand.Text()+rand.Text()) // for the callers and services of all tests

	status := cluster.Main(m, func(dir string) error {
		if err := dbserver.Installed(); err != nil {
			return err
		}
		if err := os.Chdir("../.."); err != nil { // build in the product's module
			return err
		}
		return cluster.Build("docs/examples/report")(dir)
	})
	for server := range sharedServers.Range {
		if err := server.(io.Closer).Close(); err != nil {
			log.Print(err)
		}
	}
	os.Exit(status)
}
