package steps

import (
	"fmt"
	"io"
	"time"
)

// Report is the result of a run.
type Report struct {
	Steps     int
	Virtual   time.Duration
	Seen      map[string]int // transactions, faults and rare events, by name
	Violation error          // nil if all invariants held
}

// Run runs one simulation.
func Run(cfg Config) Report {
	sim := newSimulator(cfg)
	return sim.runAndReport(func() {
		sim.start()
		for i := range clientCount {
			sim.clients = append(sim.clients, &client{sim: sim, name: fmt.Sprint("c", i+1)})
			sim.clients[i].rest()
		}
		sim.scheduleFault()
		sim.operate()
		for sim.steps < cfg.Steps && sim.err == nil {
			sim.step()
		}
		if sim.err == nil {
			sim.quiesce()
		}
	})
}

// runAndReport calls f and returns the report. A panic counts as a violation.
func (sim *simulator) runAndReport(f func()) (r Report) {
	defer func() {
		if p := recover(); p != nil {
			sim.fail("nothing panics", "%v", p)
			if sim.cfg.Trace != nil { // the interrupted event has no trace line yet
				fmt.Fprintf(sim.cfg.Trace, "%7d %12s %v\n", sim.steps+1, sim.now, sim.err)
			}
		}
		r = Report{Steps: sim.steps, Virtual: sim.now, Seen: sim.counts, Violation: sim.err}
	}()
	f()
	return r
}

func (sim *simulator) start() {
	for _, p := range sim.participants {
		p.start()
	}
	sim.raft.elect(sim.anyNode(), 0)
	sim.register()
}

// quiesce ends the faults, runs until no work is pending and checks the final state.
func (sim *simulator) quiesce() {
	sim.heal()
	began := sim.steps
	for why := sim.pendingWork(); why != "" && sim.err == nil; why = sim.pendingWork() {
		if sim.steps-began > maxHealing {
			sim.fail("liveness", "work is pending %d steps after the faults ended: %s", maxHealing, why)
		}
		for range 200 {
			sim.step()
		}
	}
	if sim.err == nil {
		sim.oracle.checkEnd()
	}
}

// pendingWork describes some unfinished work, or returns "" if there is none.
func (sim *simulator) pendingWork() string {
	for _, c := range sim.clients {
		if c.working {
			return c.name + " waits for an answer about " + c.request.submit.GetId()
		}
	}
	for _, n := range sim.nodes {
		switch {
		case n.machine.Index() != sim.raft.last():
			return n.name + " is behind"
		case n.machine.UnfinishedCount() > 0:
			return "unfinished: " + n.machine.Unfinished()[0].ID
		case len(n.machine.NeedsOperator()) > 0:
			return "needs an operator: " + n.machine.NeedsOperator()[0]
		}
	}
	for _, p := range sim.participants {
		switch held := p.disk.heldRecords(); {
		case len(held) > 0:
			return fmt.Sprintf("%s holds %s of %s", p.name, held[0].entry.Held.Attempt, held[0].id)
		case p.locks.Held() > 0:
			return p.name + " has locks"
		case len(p.batch) > 0 || len(p.busy) > 0:
			return p.name + " has requests in progress"
		}
	}
	return ""
}

// Profile selects the probabilities of faults and the workload.
type Profile uint8

// The profiles.
const (
	// Standard has all machine and network faults and few ABORTED votes.
	Standard Profile = iota
	// Calm has the same faults but no ABORTED votes, conflicts, expired deadlines or client aborts. No
	// transaction may abort.
	Calm
	// Rough has many ABORTED votes, conflicts, operator actions and reused ids.
	Rough
	// Quiet is Standard with long pauses, so that a run covers hours of virtual time and records age.
	Quiet
	profiles
)

func (p Profile) String() string { return [...]string{"standard", "calm", "rough", "quiet"}[p] }

// Config configures a run.
type Config struct {
	Seed    uint64
	Steps   int // of the phase with faults
	Profile Profile
	Bug     Bug
	// Trace, if not nil, receives a line for each notable event.
	Trace io.Writer
}

// The size of a simulation.
const (
	nodeCount        = 3
	participantCount = 3
	processCount     = nodeCount + participantCount
	clientCount      = 12
	poolIDs          = 6 // number of reused ids
	maxHealing       = 300_000
)

// odds holds a profile's parameters. Probabilities are in units of 1/10,000.
type odds struct {
	lose, double, delay int // per message
	diskError           int // per write
	refuse              int // the log rejects an entry
	no, readOnly        int // a branch votes ABORTED, READ_ONLY
	reuse               int // a transaction reuses an id
	withoutSince        int // a reused id is submitted without since
	abort, die          int // a client aborts, crashes
	keep                int // maximum number of finished transactions to retain
	keys                int // keys per participant
	timeout             time.Duration
	rest                time.Duration // maximum pause between a client's transactions
	shortTimeouts       bool          // half of the transactions time out after 300 ms
	fault               time.Duration // mean time between faults
	operator            time.Duration // mean time between operator actions; 0 disables them
}

func (p Profile) odds() odds {
	o := odds{
		lose: 100, double: 300, delay: 200, diskError: 20, refuse: 50, no: 100, readOnly: 800, reuse: 1500, withoutSince: 5000, abort: 150, die: 150,
		keep: 150, keys: 300, timeout: 5 * time.Second, fault: 300 * time.Millisecond, operator: 4 * time.Second,
		rest: 4 * time.Millisecond,
	}
	switch p {
	case Calm:
		o.no, o.abort, o.reuse, o.keys, o.timeout, o.operator = 0, 0, 0, 1, time.Minute, 0
	case Rough:
		o.no, o.reuse, o.abort, o.die, o.keys, o.keep = 500, 6000, 600, 600, 40, 15
		o.shortTimeouts, o.fault, o.operator = true, 150*time.Millisecond, 300*time.Millisecond
	case Quiet:
		o.rest, o.fault, o.operator = 20*time.Second, 3*time.Second, 40*time.Second
	}
	return o
}
