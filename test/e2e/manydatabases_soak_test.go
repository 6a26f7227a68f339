//go:build soak

package e2e

import (
	"context"
	"database/sql"
	"fmt"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/skip"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

const manyDatabases = 100

// crowdedServer is a database server with manyDatabases, which records the peak of its connections.
type crowdedServer struct {
	t    *testing.T
	kind string            // "postgres" or "mysql"
	dsns map[string]string // by participant

	connections, peak atomic.Int64
}

func startCrowdedServer(t *testing.T) *crowdedServer {
	skip.IfMissing(t, dbserver.Installed())
	s := &crowdedServer{t: t, kind: "postgres", dsns: map[string]string{}}
	var create func(context.Context) (string, error)

	if *useMySQL {
		server, err := dbserver.StartMySQL(t.Context())
		must(t, err)
		t.Cleanup(func() { must(t, server.Close()) })
		execute(t, server.Admin(), "SET GLOBAL max_connections = 1500")
		s.kind, create = "mysql", server.Create
		s.watch(server.Admin(), "SELECT variable_value FROM performance_schema.global_status WHERE variable_name = 'Threads_connected'")
	} else {
		server, err := dbserver.StartPostgres(map[string]string{"max_connections": "700"})
		must(t, err)
		t.Cleanup(func() { must(t, server.Close()) })
		create = func(ctx context.Context) (string, error) {
			name, err := server.NewDatabase(ctx)
			return server.DSN(name, name), err
		}
		s.watch(openDatabase(t, "pgx", server.AdminDSN("postgres")), "SELECT count(*) FROM pg_stat_get_backend_idset()")
	}

	for i := range manyDatabases {
		dsn, err := create(t.Context())
		must(t, err)
		s.dsns[fmt.Sprint("db", i)] = dsn
	}
	return s
}

// watch samples the number of connections until the test ends.
func (s *crowdedServer) watch(db *sql.DB, count string) {
	var sampler sync.WaitGroup
	s.t.Cleanup(sampler.Wait)
	sampler.Go(func() {
		for range retry.Tries(s.t.Context(), 100*time.Millisecond, 100*time.Millisecond) {
			var n int64
			if db.QueryRowContext(s.t.Context(), count).Scan(&n) == nil {
				s.connections.Store(n)
				s.peak.Store(max(n, s.peak.Load()))
			}
		}
	})
}

// phase runs work, during which the server may have this many connections for each database.
func (s *crowdedServer) phase(name string, perDatabase int64, work func()) {
	s.t.Helper()
	start := time.Now()
	s.peak.Store(0)
	defer func() { // also if work ends the test
		s.t.Logf("%s: %.1f s, at most %d connections", name, time.Since(start).Seconds(), s.peak.Load())
		if s.peak.Load() > perDatabase*manyDatabases {
			s.t.Errorf("%s: want at most %d connections for each database", name, perDatabase)
		}
	}()
	work()
}

// doctor must find no database broken, and have time for every check. Otherwise it advises a longer deadline.
func (s *crowdedServer) doctor(nodes, credentials string) {
	s.t.Helper()
	status, report, _ := command(s.t, "concordat", "doctor", "--nodes", nodes, "--credentials", credentials)
	if unchecked := strings.Count(report, "--deadline"); status != 0 || unchecked > 0 {
		s.t.Errorf("doctor has the status %d, and has left out %d checks:\n%.2000s", status, unchecked, report)
	}
}

func TestManyDatabasesInDev(t *testing.T) {
	testgroup.ManyDatabases(t)
	s := startCrowdedServer(t)
	var flags []string
	for name, dsn := range s.dsns {
		flags = append(flags, "--"+s.kind, name+"="+dsn)
	}

	dir := t.TempDir()
	for _, start := range []string{"first start", "restart"} {
		var d *dev
		s.phase(start, 3, func() { d = startDev(t, dir, flags...) })
		s.phase("doctor", 3, func() { s.doctor(d.Nodes, d.OperatorCredentials) })
		must(t, d.Kill())
	}
}

func TestManyDatabasesInNodes(t *testing.T) {
	testgroup.ManyDatabases(t)
	s := startCrowdedServer(t)
	c := cluster.Plan(t, localcluster.Config{AgentsInNodes: true})
	var list strings.Builder
	for name, dsn := range s.dsns {
		fmt.Fprintf(&list, "%s: {%s: %q}\n", name, s.kind, dsn)
	}
	for _, n := range c.Nodes {
		must(t, os.WriteFile(n.DatabasesFile, []byte(list.String()), 0o600))
	}

	awaitAgents := func() {
		eventually.Within(t, 3*cluster.Patience, "every agent has started", func() bool {
			participants, _ := c.Client.ListParticipants(t.Context())
			reached := 0
			for _, p := range participants {
				for _, e := range p.GetEndpointStates() {
					if p.GetReachable() && e.GetProblem() == "" {
						reached++
					}
				}
			}
			// The start is over when the agents have closed their additional sessions.
			return reached == len(c.Nodes)*manyDatabases && s.connections.Load() <= int64(reached+manyDatabases/4)
		})
	}
	admin, err := c.Admin()
	must(t, err)
	doctor := func() { s.doctor(strings.Join(c.Addresses(), ","), admin.Path()) }

	s.phase("first start", 6, func() { c.StartAll(); awaitAgents() })
	s.phase("doctor", 6, doctor)
	s.phase("restart", 6, func() {
		for _, n := range c.Nodes {
			c.Kill(n.Process)
		}
		for _, n := range c.Nodes {
			c.Restart(n.Process)
		}
		awaitAgents()
	})
	s.phase("doctor", 6, doctor)
}
