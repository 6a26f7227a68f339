package failover

import (
	"database/sql"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

// The participants.
const (
	bank  = "bank"
	books = "books"
)

// system is three nodes, both databases, and an application.
type system struct {
	t *testing.T
	*cluster.Cluster
	load
	group       // of bank
	synchronous bool
	directBooks *sql.DB

	// The application reaches bank at app, and each agent at an address of its own. Those in nodes are in their order.
	app    *address
	agents []*address
	// target is where the addresses lead, and moved is when they last moved.
	target string
	moved  time.Time
	// epoch is that of bank before the fault.
	epoch uint32
}

// options are what a case changes in the default configuration.
type options struct {
	agentArgs, serverArgs []string
	// dsn, if set, replaces the addresses.
	dsn func(group) string
	// agentDSN, if set, gives the agents another user than the application.
	agentDSN func(address string) string
	// interval is that of the load.
	interval time.Duration
}

// start returns a system in which the load runs, and has committed.
func start(t *testing.T, setup setup, agentsInNodes bool, o options) *system {
	s := &system{t: t, group: setup.start(t, setup.synchronous), synchronous: setup.synchronous}
	s.interval = o.interval
	s.target = s.entrance()
	s.app = newAddress(t, s.target)
	dsnAt := func(a *address) string {
		if o.dsn != nil {
			return o.dsn(s.group)
		}
		return s.dsn(a.String())
	}

	server, err := booksServer()
	must(t, err)
	name, err := server.NewDatabase(within(t))
	must(t, err)
	booksDSN := server.DSN(name, name)
	s.directBooks = open(t, "postgres", booksDSN)
	createTables(s, s.directBooks)
	createTables(s, open(t, s.kind(), s.dsn(s.primary())))

	s.agents = []*address{newAddress(t, s.target)}
	agentDSN := dsnAt(s.agents[0])
	if o.agentDSN != nil {
		agentDSN = o.agentDSN(s.agents[0].String())
	}
	s.Cluster = cluster.Plan(t, localcluster.Config{
		Participants: []string{bank, books},
		Databases: map[string]localcluster.Database{
			bank:  {Kind: s.kind(), DSN: agentDSN, Args: o.agentArgs},
			books: {Kind: "postgres", DSN: booksDSN},
		},
		AgentsInNodes: agentsInNodes,
		ServerArgs:    o.serverArgs,
	})
	if agentsInNodes {
		s.giveEachNodeAnAddress()
	}
	s.StartAll()

	s.startApplication(dsnAt(s.app), booksDSN)
	s.awaitCommits()
	s.catchUp()
	s.epoch = s.database().GetEpoch()
	return s
}

func (s *system) giveEachNodeAnAddress() {
	for _, n := range s.Nodes[1:] {
		own := newAddress(s.t, s.target)
		file, err := os.ReadFile(n.DatabasesFile)
		must(s.t, err)
		must(s.t, os.WriteFile(n.DatabasesFile, []byte(strings.ReplaceAll(string(file), s.agents[0].String(), own.String())), 0o600))
		s.agents = append(s.agents, own)
	}
}

func (s *system) startApplication(bankDSN, booksDSN string) {
	identity := auth.Identity{Role: auth.Client, Name: "teller"}
	_, err := s.Client.SetGrant(within(s.t), &pb.Grant{Identity: identity.String(), Participants: []string{bank, books}})
	must(s.t, err)
	config := concordat.Config{Credentials: filepath.Join(s.Dir, "teller.pem")}
	must(s.t, os.WriteFile(config.Credentials, certs.For(identity).PEM(), 0o600))
	for _, n := range s.Nodes {
		config.Nodes = append(config.Nodes, s.URL(n))
	}
	s.config = config
	s.booksDSN = booksDSN
	s.client, err = concordat.NewClient(config)
	must(s.t, err)
	s.work.Client = s.client
	s.work.Participants = []string{bank, books}
	s.work.Accounts = accounts

	s.bank, s.books = s.wrapped(s.kind(), bankDSN), s.wrapped("postgres", booksDSN)
	s.plain = open(s.t, s.kind(), bankDSN)

	s.startLoad()
	s.t.Cleanup(func() {
		s.stopLoad()
		s.client.Close()
	})
}

// wrapped returns a pool of the application.
func (s *system) wrapped(kind, dsn string) *sql.DB {
	db := concordat.WrapDB(open(s.t, kind, dsn))
	s.t.Cleanup(func() { _ = db.Close() })
	return db
}

func (s *system) addresses() []*address { return append([]*address{s.app}, s.agents...) }

// follow moves the addresses to the primary, and closes their connections, as a load balancer does. It does nothing for
// a group that has its own.
func (s *system) follow() {
	if s.entrance() == s.target {
		return
	}
	s.followLikeDNS()
	for _, a := range s.agents {
		a.disconnect()
	}
}

// followLikeDNS moves the addresses to the primary, and leaves the agents' connections open. It closes the
// application's, since no test is about how a pool notices a failover.
func (s *system) followLikeDNS() {
	s.target = s.entrance()
	s.moved = time.Now()
	for _, a := range s.addresses() {
		a.move(s.target)
	}
	s.app.disconnect()
}

// filter sets the filter of the addresses, or removes it if it is nil.
func filter(addresses []*address, passes func(message []byte) bool) {
	for _, a := range addresses {
		if passes == nil {
			a.filter.Store(nil)
		} else {
			a.filter.Store(&passes)
		}
	}
}

// killConcordat kills all nodes and agents.
func (s *system) killConcordat() {
	for _, p := range s.Processes() {
		s.Kill(p)
	}
}

// restartConcordat starts them again, with additional environment variables for the nodes.
func (s *system) restartConcordat(env ...string) {
	for _, n := range s.Nodes {
		s.Restart(n.Process, env...)
	}
	for _, p := range s.Participants {
		s.Restart(p.Process)
	}
	s.MustLead()
}
