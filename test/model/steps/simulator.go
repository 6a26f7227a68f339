package steps

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"sort"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// simulator holds the state and the event queue of one run.
type simulator struct {
	cfg   Config
	odds  odds
	rng   *rand.Rand
	now   time.Duration
	queue []*event // ordered by time, then by insertion

	steps   int
	details []string
	manual  bool // Replay picks the events
	// archive and made record all calls and all attempts, in order, for Replay.
	archive []*call
	made    []fsm.Attempt
	healing bool  // the faults have ended
	err     error // the first violation

	nodes        []*node
	participants []*simParticipant
	clients      []*client
	raft         raft
	cut          [processCount][processCount]bool // links, by sender and receiver
	oracle       *oracle
	freshIDs     int                   // the number of ids and keys that were made for one use
	pool         [poolIDs][]*pb.Branch // the last content of each reused id
	counts       map[string]int        // faults and rare events, by name
}

func newSimulator(cfg Config) *simulator {
	sim := &simulator{cfg: cfg, odds: cfg.Profile.odds(), rng: rand.New(rand.NewPCG(cfg.Seed, 0x636f6e636f726461)), counts: map[string]int{}}
	sim.oracle, sim.raft.sim = newOracle(sim), sim
	for i := range nodeCount {
		sim.nodes = append(sim.nodes, &node{process: process{sim: sim, name: fmt.Sprint("n", i+1), addr: i, up: true}, machine: fsm.New()})
	}
	for i := range participantCount {
		p := &simParticipant{process: process{sim: sim, name: fmt.Sprint("p", i+1), addr: nodeCount + i}}
		p.disk = disk{journal: map[string]*record{}, data: map[uint16][]fsm.Attempt{}}
		sim.participants = append(sim.participants, p)
	}
	return sim
}

func (sim *simulator) anyNode() *node { return sim.nodes[sim.rng.IntN(nodeCount)] }

func (sim *simulator) anyParticipant() *simParticipant {
	return sim.participants[sim.rng.IntN(participantCount)]
}

// participant returns the participant with the given name.
func (sim *simulator) participant(name string) *simParticipant { return sim.participants[name[1]-'1'] }

// event is a scheduled action.
type event struct {
	kind, actor, txn string
	call             *call // of a message, for schedules
	do               func()
	at               time.Duration
}

// schedule runs e after d.
func (sim *simulator) schedule(d time.Duration, e event) {
	e.at = sim.now + d
	sim.queue = slices.Insert(sim.queue, sort.Search(len(sim.queue), func(i int) bool { return sim.queue[i].at > e.at }), &e)
}

// after schedules an event that is not a message.
func (sim *simulator) after(d time.Duration, kind, actor, txn string, do func()) {
	sim.schedule(d, event{kind: kind, actor: actor, txn: txn, do: do})
}

// step runs the next event.
func (sim *simulator) step() {
	e := sim.queue[0]
	sim.queue = sim.queue[1:]
	sim.run(*e)
}

// run executes e and writes a trace line if e called tracef.
func (sim *simulator) run(e event) {
	sim.now = max(sim.now, e.at)
	sim.details = sim.details[:0]
	e.do()
	sim.steps++
	if len(sim.details) > 0 {
		fmt.Fprintf(sim.cfg.Trace, "%7d %12s %-3s %-12s %s; %s\n",
			sim.steps, sim.now.Round(time.Microsecond), e.actor, e.kind, e.txn, strings.Join(sim.details, "; "))
	}
}

// tracef adds a detail to the trace line of the current event.
func (sim *simulator) tracef(format string, args ...any) {
	if sim.cfg.Trace != nil {
		sim.details = append(sim.details, fmt.Sprintf(format, args...))
	}
}

// fail records the first violation, which ends the run.
func (sim *simulator) fail(invariant, format string, args ...any) {
	if sim.err == nil {
		sim.err = fmt.Errorf("step %d: %s: %s", sim.steps+1, invariant, fmt.Sprintf(format, args...))
		sim.tracef("VIOLATION: %v", sim.err)
	}
}

// chance returns true with probability n/10,000, and false if faults are disabled.
func (sim *simulator) chance(n int) bool {
	return !sim.healing && !sim.manual && sim.rng.IntN(10_000) < n
}

// between returns a random duration in [low, high].
func (sim *simulator) between(low, high time.Duration) time.Duration {
	return low + time.Duration(sim.rng.Int64N(int64(high-low)+1))
}

func (sim *simulator) hasBug(b Bug) bool { return sim.cfg.Bug == b }

// process is what nodes and participants have in common.
type process struct {
	sim   *simulator
	name  string
	addr  int // in the network: nodes first, then participants
	up    bool
	epoch int           // changes with each crash
	skew  time.Duration // offset of the monotonic clock
}

// base is the initial wall time.
var base = time.Unix(1_700_000_000, 0)

func (p *process) now() time.Time { return base.Add(p.sim.now + p.skew) }

// after schedules an event that is dropped if the process crashes first.
func (p *process) after(d time.Duration, kind, txn string, do func()) {
	epoch := p.epoch
	p.sim.after(d, kind, p.name, txn, func() {
		if p.epoch == epoch {
			do()
		}
	})
}

// connected reports whether messages flow both ways between p and the process at addr.
func (p *process) connected(addr int) bool {
	return !p.sim.cut[p.addr][addr] && !p.sim.cut[addr][p.addr]
}

// send schedules the arrival e at addr, sometimes twice. It returns false if the message is lost.
func (p *process) send(addr int, e event) bool {
	sim := p.sim
	if sim.cut[p.addr][addr] {
		return false
	}
	if sim.chance(sim.odds.lose) {
		sim.counts["messages lost"]++
		return false
	}
	sim.schedule(sim.delay(), e)
	if sim.chance(sim.odds.double) {
		sim.counts["doubled"]++
		sim.schedule(sim.between(0, 10*time.Second), e)
	}
	return true
}

// delay returns a random message delay, occasionally a very long one.
func (sim *simulator) delay() time.Duration {
	if sim.chance(sim.odds.delay) {
		sim.counts["delayed"]++
		return sim.between(time.Millisecond, 3*time.Second)
	}
	return sim.between(100*time.Microsecond, 2*time.Millisecond)
}
