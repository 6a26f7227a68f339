package steps

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"sort"
	"time"

	"github.com/concordat-tx/concordat/fsm"
)

// simulator holds the state and the event queue of one run.
type simulator struct {
	cfg   Config
	odds  odds
	rng   *rand.Rand
	now   time.Duration
	queue queue

	steps   int
	details []string
	manual  bool // Replay picks the events
	// archive and made record all calls and all attempts, in order, for Replay.
	archive []*call
	made    []fsm.Attempt
	healing bool // the faults have ended
	err     *Violation

	nodes        []*node
	participants []*simParticipant
	clients      []*client
	raft         raft
	network      network
	oracle       *oracle
	ids          idSource
	counts       map[string]int // faults and rare events, by name
}

// Violation is an invariant that did not hold.
type Violation struct {
	Invariant string
	Detail    string
	Step      int
}

func (v *Violation) Error() string {
	return fmt.Sprintf("step %d: %s: %s", v.Step, v.Invariant, v.Detail)
}

func newSimulator(cfg Config) *simulator {
	sim := &simulator{
		cfg: cfg, odds: cfg.Profile.odds(), rng: rand.New(rand.NewPCG(cfg.Seed, 0x636f6e636f726461)),
		oracle: newOracle(), counts: map[string]int{},
	}
	sim.oracle.sim = sim
	sim.network.sim = sim
	sim.raft.sim = sim
	for i := range nodeCount {
		sim.nodes = append(sim.nodes, newNode(sim, i))
	}
	for i := range participantCount {
		sim.participants = append(sim.participants, newParticipant(sim, i))
	}
	return sim
}

// after schedules an event.
func (sim *simulator) after(d time.Duration, kind, actor, txn string, do func()) {
	sim.queue.add(sim.now+d, event{kind: kind, actor: actor, txn: txn, do: do})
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
	if len(sim.details) == 0 {
		return
	}
	fmt.Fprintf(sim.cfg.Trace, "%7d %12s %-3s %-12s %s", sim.steps, sim.now.Round(time.Microsecond), e.actor, e.kind, e.txn)
	for _, d := range sim.details {
		fmt.Fprintf(sim.cfg.Trace, "; %s", d)
	}
	fmt.Fprintln(sim.cfg.Trace)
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
		sim.err = &Violation{Invariant: invariant, Detail: fmt.Sprintf(format, args...), Step: sim.steps + 1}
		sim.tracef("VIOLATION: %s: %s", invariant, sim.err.Detail)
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

// name returns a name such as p1 or n2.
func name(letter string, i int) string { return letter + string(rune('1'+i)) }

// base is the initial wall time.
var base = time.Unix(1_700_000_000, 0)

// event is a scheduled action.
type event struct {
	kind  string
	actor string
	txn   string
	call  *call // of a message, for schedules
	do    func()
	at    time.Duration
}

// queue holds events ordered by time, then by insertion.
type queue []*event

func (q *queue) add(at time.Duration, e event) {
	e.at = at
	*q = slices.Insert(*q, sort.Search(len(*q), func(i int) bool { return (*q)[i].at > at }), &e)
}

// remove removes and returns the earliest matching event.
func (q *queue) remove(matches func(event) bool) (e event, found bool) {
	i := slices.IndexFunc(*q, func(e *event) bool { return matches(*e) })
	if i < 0 {
		return e, false
	}
	e = *(*q)[i]
	*q = slices.Delete(*q, i, i+1)
	return e, true
}
