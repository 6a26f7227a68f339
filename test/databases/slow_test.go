package databases

import (
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/database"
	"github.com/concordat-tx/concordat/test/support/dbserver"
)

// The tests of docs/design/slow-databases.md. They mostly wait, so each has a server and a cluster of its own, and they
// run side by side. The long ones are in slow_soak_test.go.

// slowPatience is how long commits may take to continue.
const slowPatience = 4 * time.Minute

// slowSystem is a cluster whose nodes run the agents of one server, with the lowest limit of connections.
type slowSystem struct {
	*cluster.Cluster
	kind   string
	server *database.Server
	link   *link     // between the agents and the server; nil if they connect directly
	app    *directDB // the first database, which is the participant db0, as an administrator
	agents int
	limit  int64 // of the connections of one agent
}

// slowConfig describes a slowSystem.
type slowConfig struct {
	nodes, databases int
	direct           bool // without a link, which would hide from the agents when the server closes a connection
	defaultLimit     bool // of connections, instead of the lowest; nothing then watches the server
}

// sideBySide runs each test with each kind of database, all at once. t.Parallel would run one for each processor.
func sideBySide(t *testing.T, tests map[string]func(t *testing.T, kind string)) {
	var running sync.WaitGroup
	for name, test := range tests {
		for _, kind := range databases {
			running.Go(func() { t.Run(name+"/"+kind, func(t *testing.T) { test(t, kind) }) })
		}
	}
	running.Wait()
}

// planSlowSystem starts the server, but no node.
func planSlowSystem(t *testing.T, kind string, cfg slowConfig) *slowSystem {
	s := &slowSystem{kind: kind, agents: cfg.nodes * cfg.databases}
	var server interface {
		NewDatabase(context.Context) (string, error)
		AdminDSN(database string) string
	}
	var key string
	var dsnOf func(database string) string
	if kind == pg {
		p, err := dbserver.StartPostgres(map[string]string{"max_connections": "300", "fsync": "off"})
		must(t, err)
		server = p
		s.server = &p.Server
		s.limit = agent.MinPostgresConnections
		key = "postgres"
		dsnOf = func(name string) string { return p.DSN(name, name) }
	} else {
		m, err := either(dbserver.StartMariaDB, dbserver.StartMySQL)(t.Context())
		must(t, err)
		server = m
		s.server = &m.Server
		s.limit = agent.MinMySQLConnections
		key = "mysql"
		dsnOf = func(name string) string { return m.DSN(name, m.Password(), name) }
	}
	t.Cleanup(func() { _ = s.server.Close() })

	address := s.server.Address()
	if !cfg.direct {
		s.link = newLink(t, address)
		address = s.link.Addr().String()
	}

	var list string
	for i := range cfg.databases {
		name, err := server.NewDatabase(within(t))
		must(t, err)
		dsn := strings.Replace(dsnOf(name), s.server.Address(), address, 1)
		list += fmt.Sprintf("db%d:\n  %s: %s\n  allow-sql: true\n", i, key, dsn)
		if !cfg.defaultLimit {
			list += fmt.Sprintf("  max-connections: %d\n", s.limit)
		}

		if i == 0 {
			owner := connect(t, kind, dsnOf(name))
			owner.execute(t, schema...)
			must(t, owner.Close())

			// PostgreSQL lets only the preparing role commit a branch. In MariaDB, the user tells the agents' sessions apart.
			s.app = connect(t, kind, map[string]string{pg: dsnOf(name), maria: server.AdminDSN(name)}[kind])
			t.Cleanup(func() { _ = s.app.Close() })
		}
	}

	s.Cluster = cluster.Plan(t, localcluster.Config{Nodes: cfg.nodes, AgentsInNodes: true})
	for _, n := range s.Nodes {
		must(t, os.WriteFile(n.DatabasesFile, []byte(list), 0o600))
	}
	if cfg.defaultLimit {
		return s
	}

	s.watch("sessions", s.limit, map[string]string{
		pg:    "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE 'concordat:%'",
		maria: "SELECT COUNT(*) FROM information_schema.processlist WHERE user NOT IN ('root', 'event_scheduler', 'system user')",
	})
	s.watch("running polls", 2, map[string]string{
		pg:    "SELECT count(*) FROM pg_stat_activity WHERE state = 'active' AND query LIKE 'SELECT incarnation,%'",
		maria: "SELECT COUNT(*) FROM information_schema.processlist WHERE info LIKE '%incarnation, EXISTS%' AND user <> 'root'",
	})
	return s
}

// watch counts something on the server until the test ends, and fails if that ever exceeds a limit for each agent.
func (s *slowSystem) watch(what string, limit int64, queries map[string]string) {
	ctx, stop := context.WithCancel(context.Background())
	var most, samples int64
	var watching sync.WaitGroup
	watching.Go(func() {
		for retry.Sleep(ctx, 200*time.Millisecond) == nil {
			if n, err := s.app.number(ctx, queries[s.kind]); err == nil { // it fails during a restart
				most = max(most, n)
				samples++
			}
		}
	})

	s.T.Cleanup(func() {
		stop()
		watching.Wait()
		s.T.Logf("at most %d %s of %d agents, in %d samples", most, what, s.agents, samples)
		if most > limit*int64(s.agents) || samples == 0 {
			s.T.Errorf("want at most %d %s for each agent", limit, what)
		}
	})
}

// awaitCommits tries until a submitted and an interactive transaction have committed, and the agents have completed them.
func (s *slowSystem) awaitCommits() {
	s.T.Helper()
	start := time.Now()
	ctx := cluster.Within(s.T, slowPatience)
	for _, prepare := range []func(context.Context, string) (*pb.SubmitRequest, error){s.submitted, s.interactive} {
		var err error
		for range retry.Tries(ctx, 500*time.Millisecond, 500*time.Millisecond) {
			if err = s.commit(ctx, prepare); err == nil {
				break
			}
		}
		if err != nil {
			s.T.Fatalf("no commit within %s: %v", slowPatience, err)
		}
	}
	s.T.Logf("commits after %s", time.Since(start).Round(time.Second/10))
}

func (s *slowSystem) commit(ctx context.Context, prepare func(context.Context, string) (*pb.SubmitRequest, error)) error {
	id := rand.Text()
	req, err := prepare(ctx, id)
	if err != nil {
		return err
	}

	req.Wait = pb.Wait_COMPLETED
	r, err := s.Client.Submit(ctx, req)
	if err != nil || r.GetOutcome() != pb.Outcome_COMMIT || len(r.GetPending()) > 0 {
		return fmt.Errorf("%v, %w", r, err)
	}

	if n, err := s.app.number(within(s.T), "SELECT COUNT(*) FROM mark WHERE id = '"+id+"'"); n != 1 || r.GetNeedsOperator() {
		s.T.Fatalf("%v has left %d marks: %v", r, n, err)
	}
	return nil
}

// submitted returns a transaction whose timeout leaves time for a new connection, which each branch in MariaDB needs.
func (s *slowSystem) submitted(_ context.Context, id string) (*pb.SubmitRequest, error) {
	branch := sqlBranch("db0", marking(s.kind, id))
	return &pb.SubmitRequest{Id: &id, Timeout: durationpb.New(15 * time.Second), Branches: []*pb.Branch{branch}}, nil
}

// interactive prepares a branch as an application does, and leaves its commit to the agents.
func (s *slowSystem) interactive(ctx context.Context, id string) (*pb.SubmitRequest, error) {
	req := &pb.SubmitRequest{Id: &id, Run: rand.Text()[:15], Since: new(s.Client.Index())}
	text, err := s.app.prepareBranch(ctx, s.kind, req, receipt.MaxTimeout)
	req.Receipts = []string{text}
	return req, err
}

// slowDown is a test in which a link becomes slow. The server then restarts, so that every connection is new, and the
// leader must find, check and admit it.
func slowDown(nodes int, connectTime, roundTrip time.Duration) func(*testing.T, string) {
	return func(t *testing.T, kind string) {
		s := planSlowSystem(t, kind, slowConfig{nodes: nodes, databases: 1})
		s.StartAll()
		s.awaitCommits()

		s.link.connectTime.Store(int64(connectTime))
		s.link.roundTrip.Store(int64(roundTrip))
		must(t, s.server.Kill())
		must(t, s.server.Restart(within(t)))
		s.awaitCommits()
	}
}

func TestSlowConnections(t *testing.T) {
	sideBySide(t, map[string]func(*testing.T, string){"4 s": slowDown(1, 4*time.Second, 0)})
}
