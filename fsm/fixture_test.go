package fsm

import (
	"bytes"
	"flag"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

var update = flag.Bool("update", false, "create the missing golden files, and rewrite the generated table of docs/design/protocol.md")

// fataler is implemented by *testing.T and *rapid.T.
type fataler interface {
	Helper()
	Fatal(args ...any)
	Fatalf(format string, args ...any)
}

// fixture is a machine and its log position.
type fixture struct {
	t        testing.TB
	m        *Machine
	index    uint64
	term     uint64
	sequence uint64
}

// newFixture returns an established cluster in term 1 with participants a, b and c.
func newFixture(t testing.TB) *fixture {
	t.Helper()
	f := &fixture{t: t, m: New(), term: 1}
	f.apply(establish("n1"))
	f.apply(register("a"), register("b"), register("c"))
	return f
}

// apply logs the commands as one entry of the current term.
func (f *fixture) apply(commands ...*fsmpb.Command) []Result {
	f.t.Helper()
	return f.applyProposed(f.term, commands...)
}

// applyProposed is like apply for commands that were proposed in the given term.
func (f *fixture) applyProposed(proposed uint64, commands ...*fsmpb.Command) []Result {
	f.t.Helper()
	f.index++
	results, err := f.m.Apply(f.index, f.term, encodeAt(f.t, proposed, clock(f.index), commands...))
	must(f.t, err)
	return results
}

// accept applies a command that must be accepted.
func (f *fixture) accept(command *fsmpb.Command) Result {
	f.t.Helper()
	r := f.apply(command)[0]
	if r.Rejection != nil {
		f.t.Fatalf("rejected: %v", r.Rejection)
	}
	return r
}

// reject applies a command that must be rejected and change nothing but the index.
func (f *fixture) reject(command *fsmpb.Command, want RejectionKind) Result {
	f.t.Helper()
	before := f.content()
	r := f.apply(command)[0]
	if r.Rejection == nil || r.Rejection.Kind != want {
		f.t.Fatalf("rejection %v, want %q", r.Rejection, want)
	}
	if after := f.content(); after != before {
		f.t.Fatalf("a rejected command changed the state")
	}
	return r
}

// content returns the hash of the state without its index.
func (f *fixture) content() string {
	index := f.m.index
	f.m.index = 0
	defer func() { f.m.index = index }()
	return hashOf(f.m)
}

func (f *fixture) attempt() Attempt {
	f.sequence++
	return Attempt{Generation: 1, Term: f.term, Sequence: f.sequence}
}

// begin logs a transaction over the participants and returns its attempt.
func (f *fixture) begin(id string, participants ...string) Attempt {
	f.t.Helper()
	a := f.attempt()
	f.accept(begin(id, a, participants...))
	return a
}

// advance creates a transaction over a and b and advances it to state s.
func (f *fixture) advance(id string, s State) Attempt {
	f.t.Helper()
	if s == Unknown {
		return f.attempt()
	}
	a := f.begin(id, "a", "b")
	if s == Preparing {
		return a
	}
	if s.Commit() {
		f.accept(commit(id, a, VotePrepared, VotePrepared))
	} else {
		f.accept(abort(id, a, VoteNone, VoteAborted))
	}
	if s.Finished() {
		f.accept(finish(id, a, SettledDone, SettledDone))
	}
	return a
}

func encode(t testing.TB, term uint64, commands ...*fsmpb.Command) []byte {
	t.Helper()
	return encodeAt(t, term, 0, commands...)
}

// clock returns the timestamp of the entry at index. Entries are 10 ms apart.
func clock(index uint64) int64 { return 1_790_000_000_000 + 10*int64(index) }

func encodeAt(t fataler, term uint64, unixMS int64, commands ...*fsmpb.Command) []byte {
	t.Helper()
	encoded := make([][]byte, len(commands))
	for i, c := range commands {
		b, err := proto.Marshal(c)
		must(t, err)
		encoded[i] = b
	}
	return EncodeEntry(term, unixMS, encoded)
}

func snapshotBytes(t fataler, s *Snapshot) []byte {
	t.Helper()
	var b bytes.Buffer
	n, err := s.WriteTo(&b)
	must(t, err)
	if n != int64(b.Len()) {
		t.Fatalf("WriteTo returned %d but wrote %d", n, b.Len())
	}
	return b.Bytes()
}

func restore(t fataler, b []byte) *Machine {
	t.Helper()
	m, err := Restore(bytes.NewReader(b))
	must(t, err)
	return m
}

// roundTrip returns a copy of m restored from its snapshot, and checks that both have the same state.
func roundTrip(t fataler, m *Machine) *Machine {
	t.Helper()
	b := snapshotBytes(t, m.Snapshot())
	restored := restore(t, b)
	if !bytes.Equal(snapshotBytes(t, restored.Snapshot()), b) {
		t.Fatal("the restored state differs from the original")
	}
	return restored
}

func hashOf(m *Machine) string {
	_, hash := m.Snapshot().Hash()
	return hash
}

// goldenFile returns the content of a file in testdata. With -update, it first creates a missing file, but it never
// replaces one.
func goldenFile(t *testing.T, name string, create func() []byte) []byte {
	t.Helper()
	path := filepath.Join("testdata", name)
	if _, err := os.Stat(path); err != nil {
		if !*update {
			t.Fatalf("%v: to create it, run this test with -update", err)
		}
		must(t, os.WriteFile(path, create(), 0o644))
	}
	content, err := os.ReadFile(path)
	must(t, err)
	return content
}

const needsNewVersion = "A released cluster version must not change, and -update does not replace its files. " +
	"Raise MaxVersion, and make the change depend on the version (ADR 0041)"

// golden compares got with a file in testdata.
func golden(t *testing.T, name string, got []byte) {
	t.Helper()
	if want := goldenFile(t, name, func() []byte { return got }); !bytes.Equal(got, want) {
		t.Errorf("%s differs. %s.\n got %x\nwant %x", name, needsNewVersion, got, want)
	}
}

// render formats a result for comparison.
func render(r Result) string {
	var b strings.Builder
	fmt.Fprintf(&b, "%d/%d", r.Index, r.Term)
	if r.Txn != nil {
		fmt.Fprintf(&b, " %x", encodeTxn(r.Txn))
	}
	if r.Participant != nil {
		p := *r.Participant
		p.Database = nil // it would print as an address
		fmt.Fprintf(&b, " %+v %v", p, r.Participant.Database.proto())
	}
	if r.Rejection != nil {
		fmt.Fprintf(&b, " %v", r.Rejection)
	}
	return b.String()
}

// allTxns returns all full records by id.
func allTxns(m *Machine) map[string]*Txn {
	all := maps.Clone(m.txns)
	for n := m.finished.records.first; n < m.finished.records.end; n++ {
		x := decodeTxn(m.finished.records.at(n).encoded)
		all[x.ID] = x
	}
	return all
}

// checkDerived recomputes the machine's counters and indexes, and checks I3 and I4.
func checkDerived(m *Machine) error {
	unfinished := map[string]int{}
	for id, t := range allTxns(m) {
		if found := m.Txn(id); t.ID != id || found == nil || encodeTxn(found) != encodeTxn(t) {
			return fmt.Errorf("record of %q under %q: %+v", t.ID, id, found)
		}
		if !t.Refused && !m.attempts.has(t.Attempt) {
			return fmt.Errorf("%q has attempt %s, which never began", id, t.Attempt)
		}
		for i, b := range t.Branches {
			if t.State.Commit() && !b.Vote.Yes() {
				return fmt.Errorf("I3: %q is %s without a yes vote from %s", id, t.State, b.Participant)
			}
			if t.State.Finished() && t.Owes(i) {
				return fmt.Errorf("I4: %q is %s but %s is unsettled", id, t.State, b.Participant)
			}
			if b.Settled == Unsettled {
				unfinished[b.Participant]++
			}
		}
	}
	for name, p := range m.participants {
		if p.State == ParticipantRemoved && unfinished[name] > 0 {
			return fmt.Errorf("%s is removed with %d unfinished branches", name, unfinished[name])
		}
		if p.State == ParticipantDraining && unfinished[name] == 0 {
			return fmt.Errorf("%s is drained and not removed", name)
		}
	}
	if !maps.Equal(unfinished, m.unsettled) {
		return fmt.Errorf("unfinished is %v, recounted %v", m.unsettled, unfinished)
	}
	return checkFinished(m)
}

// checkFinished checks that outcomes, their index and records agree, and that positions never decrease.
func checkFinished(m *Machine) error {
	r := &m.finished.records
	if indexed := len(m.byID.byPrefix) + len(m.byID.byHash); indexed != r.len()+m.OutcomeCount() {
		return fmt.Errorf("%d outcomes, %d records, %d in the index", m.OutcomeCount(), r.len(), indexed)
	}
	for i, o := range m.finished.submitters {
		if o.len() == 0 || i > 0 && m.finished.submitters[i-1].submitter >= o.submitter {
			return fmt.Errorf("submitter %q is empty or out of order", o.submitter)
		}
		for n := o.first; n < o.end; n++ {
			if at, ok := m.byID.find(o.at(n).id); !ok || at != uint32(n) {
				return fmt.Errorf("outcome %d of %q is not in the index", n, o.submitter)
			}
		}
	}
	last := m.finished.forgottenRecord
	for n := r.first; n < r.end; n++ {
		x := decodeTxn(r.at(n).encoded)
		if position := r.at(n).position; position < last || position < x.FinishIndex || r.at(n).id != hashID(x.ID) || x.NeedsOperator() {
			return fmt.Errorf("record %d at position %d after %d: %+v", n, position, last, x)
		}
		last = r.at(n).position
	}
	return nil
}

func must(t fataler, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
