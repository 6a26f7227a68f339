package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/simnet"
)

// profile holds the parameters of a run. All durations are in virtual time.
type profile struct {
	clients   int
	pause     time.Duration // maximum pause between a client's transactions
	retention time.Duration
	// nodeDisk and participantDisk are maximum write latencies; latency is the minimum network delay. They are
	// high enough for transactions to overlap with each other and with faults.
	nodeDisk, participantDisk, latency time.Duration
	// callFaultRate is the baseline fraction of calls that are dropped, delayed or duplicated.
	callFaultRate float64
	// faultInterval is the maximum time between two faults.
	faultInterval time.Duration
	// snapshotEvery is the snapshot threshold in log entries. Half as many are kept as trailing logs.
	snapshotEvery uint64
	// multiplexed lets the nodes multiplex all asynchronous calls, as in production. Otherwise only concurrent calls are multiplexed.
	multiplexed bool
	// databases are the names of databases, and the hosts of their first agents. If there are any, callers run
	// interactive transactions.
	databases []string
	// failovers means that the databases change their servers, and have an operator.
	failovers bool
	// pauses means that a caller takes snapshots and restore points of the databases.
	pauses bool
}

func defaultProfile() profile {
	return profile{
		clients: 5, pause: 3 * time.Second, retention: time.Minute,
		nodeDisk: 12 * time.Millisecond, participantDisk: 80 * time.Millisecond, latency: time.Millisecond, callFaultRate: 0.02,
		faultInterval: 8 * time.Second, snapshotEvery: 256,
	}
}

// randomProfile derives a profile from seed (swarm testing, Groce et al. 2012).
func randomProfile(seed uint64) profile {
	random := rand.New(rand.NewPCG(seed, 6))
	between := func(low, high time.Duration) time.Duration { return low + upTo(random, high-low) }
	return profile{
		clients: 1 + random.IntN(4), pause: between(time.Second, 8*time.Second), retention: between(10*time.Second, 5*time.Minute),
		nodeDisk: between(time.Millisecond, 20*time.Millisecond), participantDisk: between(5*time.Millisecond, 100*time.Millisecond),
		latency: between(200*time.Microsecond, 3*time.Millisecond), callFaultRate: 0.04 * random.Float64(),
		faultInterval: between(3*time.Second, 15*time.Second), snapshotEvery: 64 << random.IntN(5), multiplexed: random.IntN(2) == 0,
	}
}

// simulation is one cluster in virtual time.
type simulation struct {
	profile          profile
	dir              string
	seed             uint64
	nodeHosts        []string
	participantHosts []string
	processes        map[string]*process
	databases        map[string]*database
	ca               *auth.CA
	net              *simnet.Network
	messages         *messages
	client           *client.Client  // of the harness, on a host without faults
	ctx              context.Context // done when the simulation ends
	cancel           func()

	guard      // of the fields below
	random     *rand.Rand
	lines      []string
	violations []string
	began      time.Time
}

// traceLines is the minimum number of recent trace lines kept for a failure report.
const traceLines = 4000

func newSimulation(dir string, seed uint64, p profile) *simulation {
	sim := &simulation{
		profile: p, dir: dir, seed: seed, ca: must(auth.NewCA()), nodeHosts: []string{"n1", "n2", "n3"}, participantHosts: []string{"p1", "p2", "p3"},
		processes: map[string]*process{}, databases: map[string]*database{}, random: rand.New(rand.NewPCG(seed, 0)), began: time.Now(),
	}
	sim.net = simnet.New(sim.newRandom(), p.latency)
	sim.ctx, sim.cancel = context.WithCancel(context.Background())
	sim.messages = &messages{random: sim.newRandom(), ended: sim.ctx}
	for _, host := range slices.Concat(sim.nodeHosts, sim.participantHosts) {
		sim.processes[host] = &process{sim: sim, host: host}
	}
	for i, name := range p.databases {
		db := newDatabase(sim, name)
		if p.failovers && i == 0 { // enough agents for a majority (F3)
			db.agents = append(db.agents, name+"b", name+"c")
		}
		db.acceptsLoss = p.failovers && i == 1

		sim.databases[name] = db
		for _, host := range db.agents {
			sim.processes[host] = &process{sim: sim, host: host, db: db}
		}
	}
	return sim
}

// must panics on an error that only a bug in this package can cause.
func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// within returns a context that is done after d.
func (sim *simulation) within(d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(sim.ctx, d)
	_ = cancel // the end of the simulation releases it at the latest
	return ctx
}

// issue returns new credentials that are valid in virtual time.
func (sim *simulation) issue(id auth.Identity) *auth.Credentials {
	return must(sim.ca.Issue(auth.Request{Identity: id}))
}

// newRandom derives another random source from the seed.
func (sim *simulation) newRandom() *rand.Rand {
	sim.mu.Lock()
	defer sim.mu.Unlock()
	return rand.New(rand.NewPCG(sim.random.Uint64(), 0))
}

func (sim *simulation) trace(host, format string, args ...any) {
	sim.mu.Lock()
	defer sim.mu.Unlock()
	sim.lines = append(sim.lines, fmt.Sprintf("%12s %-3s %s", time.Since(sim.began).Round(time.Microsecond), host, fmt.Sprintf(format, args...)))
	if len(sim.lines) > 2*traceLines {
		sim.lines = slices.Clone(sim.lines[len(sim.lines)-traceLines:])
	}
}

// fail records a violation.
func (sim *simulation) fail(format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	sim.trace("!!", "%s", text)
	sim.withLock(func() { sim.violations = append(sim.violations, text) })
}

// check records a violation if err is not nil.
func (sim *simulation) check(err error) {
	if err != nil {
		sim.fail("%v", err)
	}
}

func (sim *simulation) failed() bool {
	sim.mu.Lock()
	defer sim.mu.Unlock()
	return len(sim.violations) > 0
}

type traceWriter struct {
	sim  *simulation
	host string
}

func (t traceWriter) Write(b []byte) (int, error) {
	t.sim.trace(t.host, "| %s", strings.TrimSpace(string(b)))
	return len(b), nil
}

func (sim *simulation) logger(host string) hclog.Logger {
	level := hclog.Warn
	if *verbose {
		level = hclog.Debug
	}
	return hclog.New(&hclog.LoggerOptions{Name: host, Level: level, Output: traceWriter{sim, host}, DisableTime: true})
}

// start brings the cluster and its participants up.
func (sim *simulation) start() {
	var all sync.WaitGroup
	for _, host := range sim.nodeHosts {
		all.Go(func() { sim.check(sim.processes[host].start()) })
	}
	all.Wait()
	sim.client = sim.newClient("h")
	_, err := sim.client.Bootstrap(sim.within(time.Minute))
	sim.check(err)
	for _, name := range sim.allParticipants() {
		for _, host := range sim.hostsOf(name) {
			sim.check(sim.processes[host].start())
		}
		if !sim.failed() {
			sim.check(sim.register(name))
		}
	}
}

// allParticipants returns the names of the KV stores and of the databases. Each is also a host.
func (sim *simulation) allParticipants() []string {
	return slices.Concat(sim.participantHosts, sim.profile.databases)
}

// hostsOf returns the hosts that serve a participant.
func (sim *simulation) hostsOf(participant string) []string {
	if db := sim.databases[participant]; db != nil {
		return db.agents
	}
	return []string{participant}
}

func (sim *simulation) register(participant string) error {
	req := &pb.AddParticipantRequest{Name: participant}
	for _, host := range sim.hostsOf(participant) {
		req.Endpoints = append(req.Endpoints, rpcAddress(host))
	}
	_, err := sim.client.AddParticipant(sim.within(time.Minute), req)
	return err
}

// addresses returns the nodes' gRPC addresses.
func (sim *simulation) addresses() (list []string) {
	for _, host := range sim.nodeHosts {
		list = append(list, rpcAddress(host))
	}
	return list
}

// newClient returns a client on host. Calls from the harness's host "h" are not subject to faults.
func (sim *simulation) newClient(host string) *client.Client {
	options := (&process{sim: sim, host: host}).dialOptions()
	if host == "h" {
		options = options[:1]
	}
	return must(client.New(sim.addresses(), append(options, rpc.WithCredentials(sim.issue(auth.Operator.Named(host))))...))
}

func (sim *simulation) close() {
	sim.cancel()
	var all sync.WaitGroup
	for _, p := range sim.processes {
		all.Go(p.stop)
	}
	all.Wait()
	_ = sim.client.Close()
	sim.messages.late.Wait()
}

// mustPoll is like poll but records a violation on timeout.
func (sim *simulation) mustPoll(limit time.Duration, what string, ok func() bool) {
	if !poll(limit, ok) {
		sim.fail("not within %s: %s", limit, what)
	}
}

// leader returns the leader's host, or "" if there is no leader.
func (sim *simulation) leader() string {
	for _, host := range sim.nodeHosts {
		if n := sim.processes[host].node.Load(); n != nil && n.Leads() {
			return host
		}
	}
	return ""
}

// viewLeader calls f with the leader's state machine, if there is a leader.
func (sim *simulation) viewLeader(f func(*fsm.Machine)) {
	for _, host := range sim.nodeHosts {
		if n := sim.processes[host].node.Load(); n != nil && n.Leads() {
			n.Replica().View(f)
			return
		}
	}
}

// anyStore reports whether f is true for a running KV store.
func (sim *simulation) anyStore(f func(*store) bool) bool {
	return slices.ContainsFunc(sim.participantHosts, func(host string) bool {
		s := sim.processes[host].store.Load()
		return s != nil && f(s)
	})
}

// report fails t if there were violations, and prints the trace and the command that reruns the seed.
func (sim *simulation) report(t testing.TB) {
	sim.mu.Lock()
	defer sim.mu.Unlock()
	if len(sim.violations) == 0 {
		return
	}
	path := filepath.Join(t.ArtifactDir(), fmt.Sprintf("sim-%d.trace", sim.seed))
	if err := os.WriteFile(path, []byte(strings.Join(sim.lines, "\n")), 0o600); err != nil {
		t.Log(err)
	}
	test, _, _ := strings.Cut(t.Name(), "/")
	t.Errorf("seed %d: %d violations, first: %s\nrun again: go test ./test/sim -run '%s$' -seed %d -minutes %d -swarm=%v -v\nend of the trace:\n%s",
		sim.seed, len(sim.violations), sim.violations[0], test, sim.seed, *minutes, *swarm, strings.Join(sim.lines[max(0, len(sim.lines)-60):], "\n"))
}

// awaitQuiescence waits until all transactions have finished, all locks are released and the nodes' states are
// equal.
func (sim *simulation) awaitQuiescence() {
	began := time.Now()
	left := func() time.Duration { return quiescenceTimeout - time.Since(began) }
	sim.mustPoll(left(), "there is a leader and every transaction has finished", func() bool {
		live := -1
		sim.viewLeader(func(m *fsm.Machine) {
			live = m.UnfinishedCount()
			if g := m.Generation(); g != 1 {
				sim.fail("generation %d began although no node lost anything", g)
			}
		})
		return live == 0
	})
	sim.mustPoll(left(), "no branch is held and no lock is left", func() bool {
		return !sim.anyStore(func(s *store) bool {
			scan, err := s.kv.Scan(context.Background(), &pb.ScanRequest{Limit: 1})
			return err != nil || scan.GetLocks() > 0 || len(sim.held(s)) > 0
		})
	})
	sim.mustPoll(left(), "all nodes have the same applied index", func() bool { return sim.compareStates() == 1 })
}

// compareStates fails if two nodes have different states at the same index. It returns the number of distinct
// applied indexes; a stopped node has index 0.
func (sim *simulation) compareStates() int {
	hashes := map[uint64]string{}
	for _, host := range sim.nodeHosts {
		n := sim.processes[host].node.Load()
		if n == nil {
			hashes[0] = ""
			continue
		}
		index, hash := n.Replica().StateHash()
		if old, ok := hashes[index]; ok && old != "" && old != hash { // a node that has just started also has index 0
			sim.fail("the state of %s diverges at index %d", host, index)
		}
		hashes[index] = hash
	}
	return len(hashes)
}
