package fsm

import (
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"encoding/gob"
	"fmt"
	"hash"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// Each cluster version must apply a log to the same state in every release. A transcript in testdata has the hashes of
// the log and of the state after each step. The logs are as frozen as their transcripts: to cover more, add a log.
func TestEffectsAreGolden(t *testing.T) {
	logs := map[string]func(*transcript){
		"random": randomLog, "recovery": recoveryLog, "transactions": transactionLimits, "registry": registryLimits,
		"claims": claimLimits, "access": accessLimits, "retention": retentionLimits, "losses": lossLimits,
	}
	for name, write := range logs {
		for version := uint32(1); version <= MaxVersion; version++ {
			file := fmt.Sprintf("effects-%s-v%d.golden", name, version)
			t.Run(file, func(t *testing.T) {
				t.Parallel()
				s := newTranscript(t, version)
				write(s)
				s.compare(string(goldenFile(t, file, s.text.Bytes)))
			})
		}
	}
}

// transcript applies a log, and describes its steps.
type transcript struct {
	*fixture
	t                  *testing.T
	log                hash.Hash
	commands, rejected int // since the last step
	text               bytes.Buffer
}

// newTranscript starts a cluster of the given version, with participants a, b and ab.
func newTranscript(t *testing.T, version uint32) *transcript {
	s := &transcript{fixture: &fixture{t: t, m: New(), term: 1}, t: t, log: sha256.New()}
	raise := &fsmpb.Command{Kind: &fsmpb.Command_RaiseVersion{RaiseVersion: &fsmpb.RaiseVersion{Version: version}}}
	s.step("start", establish("n1"), raise, register("a"), register("b"), register("ab"))
	return s
}

func (s *transcript) addEntry(entry []byte) {
	s.index++
	s.log.Write(entry)
	results, err := s.m.Apply(s.index, s.term, entry)
	must(s.t, err)
	for _, r := range results {
		s.commands++
		if r.Rejection != nil {
			s.rejected++
		}
	}
}

// add logs the commands as one entry.
func (s *transcript) add(commands ...*fsmpb.Command) {
	s.addEntry(encodeAt(s.t, s.term, clock(s.index+1), commands...))
}

// step logs the commands, if any, and writes a line about everything since the last step.
func (s *transcript) step(what string, commands ...*fsmpb.Command) {
	if len(commands) > 0 {
		s.add(commands...)
	}
	fmt.Fprintf(&s.text, "%s: %d of %d commands rejected, log %.8x, state %.32s\n", what, s.rejected, s.commands, s.log.Sum(nil), hashOf(s.m))
	s.commands, s.rejected = 0, 0
}

// cross has one step at a limit, and one just above it.
func (s *transcript) cross(what string, limit int, command func(n int) *fsmpb.Command) {
	for _, n := range []int{limit, limit + 1} {
		s.step(fmt.Sprint(what, " ", n), command(n))
	}
}

func (s *transcript) compare(golden string) {
	s.t.Helper()
	got, want := strings.Split(s.text.String(), "\n"), strings.Split(golden, "\n")
	for i := range min(len(got), len(want)) { // both end with an empty line
		if got[i] != want[i] {
			s.t.Fatalf("the encoding or the effect of a command has changed. %s.\n got %s\nwant %s", needsNewVersion, got[i], want[i])
		}
	}
}

// storedEntry is an entry of the random log.
type storedEntry struct {
	Term  uint64
	Entry []byte
}

// randomLog replays entries that were drawn once and stored, so that drawCommand may change.
func randomLog(s *transcript) {
	file, err := gzip.NewReader(bytes.NewReader(goldenFile(s.t, "random-log.gob.gz", func() []byte { return drawLog(s.t) })))
	must(s.t, err)
	var entries []storedEntry
	must(s.t, gob.NewDecoder(file).Decode(&entries))

	for i, e := range entries {
		s.term = e.Term
		s.addEntry(e.Entry)
		s.log.Write([]byte(hashOf(s.m))) // a later Forget could hide a difference
		if i%500 == 499 {
			s.step(fmt.Sprint("entry ", i+1))
		}
	}
}

func drawLog(t *testing.T) []byte {
	s := newTranscript(t, 1)
	commands := rapid.Custom(func(r *rapid.T) *fsmpb.Command { return drawCommand(r, s.m, s.term) })
	var entries []storedEntry
	for i := range 5000 {
		command := commands.Example(i)
		if i%40 == 39 {
			s.term++
			command = establish(fmt.Sprint("n", s.term%3))
		}
		entries = append(entries, storedEntry{s.term, encodeAt(t, s.term, clock(s.index+1), command)})
		s.addEntry(entries[i].Entry)
	}

	var file bytes.Buffer
	compressed := gzip.NewWriter(&file)
	must(t, gob.NewEncoder(compressed).Encode(entries))
	must(t, compressed.Close())
	return file.Bytes()
}

// recoveryLog has the effects of operators' decisions and of failovers that the random log lacks.
func recoveryLog(s *transcript) {
	s.add(registerWith("bank", asDatabase))
	first := startEpoch("bank", 1, 0)
	first.GetStartEpoch().WasAdmitted = true
	s.step("an instance that was admitted", first)

	a := s.attempt()
	s.add(begin("given-up", a, "a", "bank"), commitInEpoch("given-up", a, 1), giveUp("given-up", a, "bank"))
	s.step("a branch that was given up", finish("given-up", a, SettledDone, GivenUp), acknowledge("given-up", a), forgetAll())

	a = s.attempt()
	s.add(begin("unproven", a, "a", "bank"), commitInEpoch("unproven", a, 1), finish("unproven", a, SettledDone, SettledDone))
	s.step("a removed database returns", remove("bank"), registerWith("bank", asDatabase))

	a = s.attempt()
	s.step("a vote of an old epoch", begin("outdated", a, "a", "bank"), startEpoch("bank", 2, 0), commitInEpoch("outdated", a, 1))
	a = s.attempt()
	byOperator := commitInEpoch("by-operator", a, 1)
	byOperator.GetDecide().ByOperator = true
	s.step("an operator's commit", begin("by-operator", a, "a", "bank"), byOperator)

	s.add(recordCheck("bank", 2, "by-operator", 1<<1))
	s.step("a loss that is not accepted", admit("bank", 2, false), acknowledgeLosses("bank", 2))
	s.step("a lost branch finishes", finish("by-operator", a, SettledDone, HeuristicHazard))
	s.step("the next epoch drops the loss", startEpoch("bank", 3, 0))

	s.addEntry(encodeAt(s.t, s.term+1, 0, register("late")))
	s.step("a command of another term")

	s.add(claim("a", 1, 0))
	a = Attempt{Generation: 2, Term: s.term, Sequence: 1}
	s.step("an abort after a lost history", begin("repeated", a, "a", "b"), abort("repeated", a, VoteNone, VoteAborted))
	for _, yes := range []bool{false, true} {
		resolved := &fsmpb.Refuse{Id: fmt.Sprint("resolved-", yes), Resolved: true, Commit: yes, Run: "r", Message: "by ann"}
		s.step(fmt.Sprint("an operator decides an unknown id: ", yes), &fsmpb.Command{Kind: &fsmpb.Command_Refuse{Refuse: resolved}})
	}
}
