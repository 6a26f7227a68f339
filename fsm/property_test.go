package fsm

import (
	"bytes"
	"cmp"
	"testing"

	"pgregory.net/rapid"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// The sets are small so that commands collide. Some ids are prefixes of others.
var (
	someIDs   = []string{"a", "a.", "a.b", "A", "b-1"}
	someNames = []string{"a", "b", "ab"}
	someRuns  = []string{"r", "r1"}
)

// runSince is the since of all runs. It precedes every command that drawCommand returns.
const runSince = 1

// drawCommand draws a random command. Most match their record; some have a wrong attempt, branch count or term.
func drawCommand(t *rapid.T, m *Machine, term uint64) *fsmpb.Command {
	id := rapid.SampledFrom(someIDs).Draw(t, "id")
	x := m.Txn(id)
	a := drawAttempt(t, term)
	branches := rapid.IntRange(0, 3).Draw(t, "branches")
	if x != nil && rapid.IntRange(0, 7).Draw(t, "fits") > 0 {
		a = x.Attempt
		branches = len(x.Branches)
	}
	switch rapid.IntRange(0, 36).Draw(t, "kind") {
	case 29, 30, 31, 32, 33, 34, 35, 36:
		return drawDatabaseCommand(t, m, id)
	case 23, 24, 25:
		branches := rapid.SliceOfN(rapid.SampledFrom([]string{"a=1", "a=2", "b=1", "b", "ab"}), 1, 3).Draw(t, "branches of the run")
		return beginRun(id, rapid.SampledFrom(someRuns).Draw(t, "run"), drawAttempt(t, term), runSince, branches...)
	case 26, 27, 28:
		return refuseRun(id, rapid.SampledFrom(someRuns).Draw(t, "run"), []uint64{runSince}[:rapid.IntRange(0, 1).Draw(t, "released")]...)
	case 0, 1, 2, 3, 4:
		names := rapid.SliceOfNDistinct(rapid.SampledFrom(someNames), 1, 3, rapid.ID).Draw(t, "participants")
		return beginWith(id, drawAttempt(t, term), func(c *fsmpb.Begin) {
			c.HasSince = rapid.IntRange(0, 5).Draw(t, "has since") == 0
			c.Since = rapid.Uint64Range(0, m.Index()+1).Draw(t, "since")
		}, names...)
	case 5, 6, 7, 8:
		return drawDecide(t, id, a, branches)
	case 9, 10, 11, 12:
		return finish(id, a, drawSettled(t, branches)...)
	case 13, 14:
		return drawForget(t, m)
	case 15:
		return refuseSince(id, rapid.Uint64Range(0, m.Index()+1).Draw(t, "since"))
	case 16:
		return giveUp(id, a, rapid.SampledFrom(someNames).Draw(t, "given up"))
	case 17:
		return acknowledge(id, a)
	case 19, 20:
		return restart(id, a, drawAttempt(t, term))
	case 18:
		name := rapid.SampledFrom(someNames).Draw(t, "name")
		if rapid.IntRange(0, 2).Draw(t, "remove") == 0 {
			return remove(name)
		}
		return registerWith(name, func(c *fsmpb.RegisterParticipant) {
			c.Incarnation = rapid.SampledFrom([]string{"", "1", "1", "2"}).Draw(t, "incarnation")
			c.Accept = rapid.Bool().Draw(t, "accept")
		})
	}
	return announce(rapid.SampledFrom([]string{"n1", "n2"}).Draw(t, "node"))
}

func drawAttempt(t *rapid.T, term uint64) Attempt {
	a := Attempt{Generation: 1, Term: term, Sequence: rapid.Uint64Range(1, 40).Draw(t, "sequence")}
	switch rapid.IntRange(0, 19).Draw(t, "odd attempt") {
	case 0:
		a.Term = rapid.Uint64Range(0, term+1).Draw(t, "attempt term")
	case 1:
		a.Generation = 2
	}
	return a
}

func drawDecide(t *rapid.T, id string, a Attempt, branches int) *fsmpb.Command {
	yes := rapid.Bool().Draw(t, "commit")
	votes := make([]Vote, branches)
	for i := range votes {
		votes[i] = rapid.SampledFrom([]Vote{VotePrepared, VotePrepared, VotePrepared, VoteReadOnly, VoteReadOnly, VoteAborted, VoteNone, 4}).Draw(t, "vote")
		if yes && !votes[i].Yes() && rapid.IntRange(0, 3).Draw(t, "still no") > 0 {
			votes[i] = VotePrepared
		}
	}
	c := decide(id, a, yes, votes...)
	if branches > 0 && rapid.Bool().Draw(t, "with result") {
		v := c.GetDecide().Votes[rapid.IntRange(0, branches-1).Draw(t, "of")]
		v.Result = []byte("result")
		v.Reason = &fsmpb.Reason{Code: 1, Message: "why"}
	}
	return c
}

func drawSettled(t *rapid.T, branches int) []Settled {
	settled := make([]Settled, branches)
	for i := range settled {
		settled[i] = rapid.SampledFrom([]Settled{
			SettledDone, SettledDone, SettledDone, SettledDone, SettledDone, SettledDone, Unsettled, HeuristicHazard, HeuristicCommit, GivenUp, 6,
		}).Draw(t, "settled")
	}
	return settled
}

func drawForget(t *rapid.T, m *Machine) *fsmpb.Command {
	if c, _ := m.NextForget(rapid.Uint64Range(0, m.Index()).Draw(t, "up to"), rapid.IntRange(0, 3).Draw(t, "records"), rapid.IntRange(0, 3).Draw(t, "outcomes")); c != nil {
		return &fsmpb.Command{Kind: &fsmpb.Command_Forget{Forget: c}}
	}
	return forget(0, rapid.Uint64Range(0, 5).Draw(t, "records"), rapid.Uint64Range(0, 5).Draw(t, "outcomes"))
}

// replicas are three machines that apply the same log. The third is sometimes restored from its snapshot.
type replicas struct {
	term     uint64
	index    uint64
	machines [3]*Machine
	log      []logEntry
	// History for checking the invariants.
	decided   map[Attempt]bool   // I1: whether the decision was COMMIT
	begun     map[Attempt]bool   // an attempt begins at most once (I2)
	seen      map[*Txn][]byte    // a stored Txn is never modified (I5)
	runs      map[[2]string]bool // A3: by id and run; true if it has begun, false if it was refused
	snapshots []savedSnapshot
	// changes are the positions that Changes must return.
	changes []Position
}

type logEntry struct {
	term    uint64
	entry   []byte
	hash    string // of the state after the entry
	results []string
}

type savedSnapshot struct {
	snapshot *Snapshot
	bytes    []byte
}

func newReplicas() *replicas {
	r := &replicas{term: 1, decided: map[Attempt]bool{}, begun: map[Attempt]bool{}, seen: map[*Txn][]byte{}, runs: map[[2]string]bool{}}
	for i := range r.machines {
		r.machines[i] = New()
	}
	return r
}

func (r *replicas) apply(t *rapid.T, proposed uint64, commands ...*fsmpb.Command) {
	r.index++
	entry := encodeAt(t, proposed, rapid.SampledFrom([]int64{0, 1, 1 << 40}).Draw(t, "clock"), commands...)
	var want []Result
	for i, m := range r.machines {
		results, err := m.Apply(r.index, r.term, entry)
		if err != nil {
			t.Fatalf("machine %d at %d: %v", i, r.index, err)
		}
		if i == 0 {
			want = results
			continue
		}
		for j := range results {
			if got, want := render(results[j]), render(want[j]); got != want {
				t.Fatalf("machine %d at %d, command %d: %s\nmachine 0: %s", i, r.index, j, got, want)
			}
		}
	}
	hash := hashOf(r.machines[0])
	for i, m := range r.machines[1:] {
		if got := hashOf(m); got != hash {
			t.Fatalf("machine %d has hash %s at %d, machine 0 has %s", i+1, got, r.index, hash)
		}
	}
	l := logEntry{term: r.term, entry: entry, hash: hash}
	for i := range want {
		l.results = append(l.results, render(want[i]))
	}
	r.log = append(r.log, l)
	for i, c := range commands {
		r.checkResult(t, c, want[i])
	}
}

// checkResult checks a result of machine 0 against I1 and I2, and records the data for I5.
func (r *replicas) checkResult(t *rapid.T, c *fsmpb.Command, result Result) {
	if began := cmp.Or(c.GetBegin().GetAttempt(), c.GetRestart().GetNext()); began != nil && result.Rejection == nil {
		a := attemptFrom(began)
		if r.begun[a] || a.Term != r.term {
			t.Fatalf("I2: attempt %s began in term %d, before: %v", a, r.term, r.begun[a])
		}
		r.begun[a] = true
	}
	r.checkRuns(t, c, result)
	x := result.Txn
	if x == nil || x.OutcomeOnly {
		return
	}
	if changes := c.GetBegin() != nil || c.GetDecide() != nil || c.GetFinish() != nil || c.GetRefuse() != nil; changes && result.Rejection == nil {
		if c.GetBegin() != nil && x.State != Preparing {
			r.changes = append(r.changes, Position{r.index, x.ID, Preparing})
		}
		r.changes = append(r.changes, Position{r.index, x.ID, x.State})
	}
	if x.State.Decided() && !x.Refused {
		was, known := r.decided[x.Attempt]
		if known && was != x.State.Commit() {
			t.Fatalf("I1: the decision of %s changed", x.Attempt)
		}
		r.decided[x.Attempt] = x.State.Commit()
	}
	if _, ok := r.seen[x]; !ok {
		r.seen[x] = []byte(encodeTxn(x))
	}
}

// checkRuns checks that a run begins at most once and never after its refusal, whatever is forgotten (A3, A6).
func (r *replicas) checkRuns(t *rapid.T, c *fsmpb.Command, result Result) {
	if result.Rejection != nil {
		return
	}
	for _, run := range c.GetRefuseRuns().GetRuns() {
		key := [2]string{run.GetId(), run.GetRun()}
		if !r.runs[key] {
			r.runs[key] = false
		}
	}
	if key := [2]string{c.GetBegin().GetId(), c.GetBegin().GetRun()}; key[1] != "" {
		if begun, known := r.runs[key]; known {
			t.Fatalf("A3: run %v began; it had begun before: %v", key, begun)
		}
		r.runs[key] = true
	}
}

// check is run between all actions.
func (r *replicas) check(t *rapid.T) {
	for i, m := range r.machines {
		if err := checkDerived(m); err != nil {
			t.Fatalf("machine %d at %d: %v", i, r.index, err)
		}
	}
	for key, begun := range r.runs {
		if _, refusal := r.machines[0].Run(key[0], key[1]); begun && refusal == RefusedCertain {
			t.Fatalf("A7: run %v has begun, and its refusal is certain", key)
		}
	}
	for a := range r.begun {
		if !r.machines[0].Begun(a) {
			t.Fatalf("I2: attempt %s is no longer recorded as begun", a)
		}
	}
}

// finish checks that no returned record or snapshot was modified, and replays the log from every snapshot.
func (r *replicas) finish(t rapid.TB) {
	for x, before := range r.seen {
		if !bytes.Equal([]byte(encodeTxn(x)), before) {
			t.Fatalf("I5: the record of %q was written after it was stored", x.ID)
		}
	}
	for _, s := range r.snapshots {
		if !bytes.Equal(snapshotBytes(t, s.snapshot), s.bytes) {
			t.Fatalf("the snapshot of %d changed", s.snapshot.Index())
		}
		r.replay(t, restore(t, s.bytes))
	}
}

// replay applies the rest of the log to a restored machine, and compares results and state at every index.
func (r *replicas) replay(t rapid.TB, m *Machine) {
	from := m.Index()
	for i := from; i < r.index; i++ {
		l := r.log[i]
		results, err := m.Apply(i+1, l.term, l.entry)
		must(t, err)
		for j := range results {
			if got := render(results[j]); got != l.results[j] {
				t.Fatalf("restored at %d, at %d, command %d: %s, replay has %s", from, i+1, j, got, l.results[j])
			}
		}
		if got := hashOf(m); got != l.hash {
			t.Fatalf("restored at %d, at %d: hash %s, replay has %s", from, i+1, got, l.hash)
		}
	}
}

func TestReplicasAgree(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		r := newReplicas()
		r.apply(t, 0, establish("n1"))
		for _, name := range someNames {
			r.apply(t, 1, registerWith(name, incarnation("1")))
		}
		readers := make([]reader, 3)
		t.Repeat(map[string]func(*rapid.T){
			"": r.check,
			"apply": func(t *rapid.T) {
				var commands []*fsmpb.Command
				for range rapid.IntRange(1, 4).Draw(t, "commands") {
					commands = append(commands, drawCommand(t, r.machines[0], r.term))
				}
				r.apply(t, r.term, commands...)
			},
			"apply late": func(t *rapid.T) {
				before := r.machines[0].Snapshot()
				r.apply(t, r.term-1, drawCommand(t, r.machines[0], r.term))
				after := r.machines[0].Snapshot()
				after.index = before.index
				if !bytes.Equal(snapshotBytes(t, before), snapshotBytes(t, after)) {
					t.Fatal("an entry of another term changed the state")
				}
			},
			"elect": func(t *rapid.T) {
				r.term += rapid.Uint64Range(1, 2).Draw(t, "terms")
				r.apply(t, 0, establish(rapid.SampledFrom([]string{"n1", "n2", "n3"}).Draw(t, "leader")))
			},
			"restore": func(t *rapid.T) {
				r.machines[2] = restore(t, snapshotBytes(t, r.machines[2].Snapshot()))
			},
			"read": func(t *rapid.T) {
				readers[rapid.IntRange(0, len(readers)-1).Draw(t, "reader")].read(t, r)
			},
			"snapshot": func(t *rapid.T) {
				s := r.machines[0].Snapshot()
				r.snapshots = append(r.snapshots, savedSnapshot{s, snapshotBytes(t, s)})
			},
		})
		r.finish(t)
	})
}
