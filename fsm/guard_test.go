package fsm

import (
	"fmt"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// Each check of Begin (P2, P3, P10, P16, P18) rejects a command that violates it.
func TestBeginGuards(t *testing.T) {
	bad := func(change func(*fsmpb.Begin)) func(*fixture) *fsmpb.Command {
		return func(f *fixture) *fsmpb.Command { return beginWith("x", f.attempt(), change, "a", "b") }
	}
	first := Attempt{1, 1, 1}
	tests := map[string]struct {
		command func(f *fixture) *fsmpb.Command
		want    RejectionKind
	}{
		"P3 attempt of an earlier term": {func(f *fixture) *fsmpb.Command { f.term = 2; return begin("x", first, "a") }, KindWrongTerm},
		"P3 attempt of a later term":    {func(*fixture) *fsmpb.Command { return begin("x", Attempt{1, 2, 1}, "a") }, KindWrongTerm},
		"P14 other generation":          {func(*fixture) *fsmpb.Command { return begin("x", Attempt{2, 1, 1}, "a") }, KindWrongTerm},
		"P3 no sequence":                {func(*fixture) *fsmpb.Command { return begin("x", Attempt{1, 1, 0}, "a") }, KindWrongTerm},
		"P3 no attempt":                 {bad(func(c *fsmpb.Begin) { c.Attempt = nil }), KindWrongTerm},
		"P3 attempt begun for another id": {func(f *fixture) *fsmpb.Command {
			return begin("x", f.begin("y", "a"), "a")
		}, KindAttemptBegun},
		"P3 attempt begun and forgotten": {func(f *fixture) *fsmpb.Command {
			a := f.advance("x", Committed)
			f.accept(forgetAll())
			return begin("x", a, "a", "b")
		}, KindAttemptBegun},
		"the id is known, another attempt": {func(f *fixture) *fsmpb.Command {
			f.begin("x", "a")
			return begin("x", f.attempt(), "a")
		}, KindExists},
		"the id was refused": {func(f *fixture) *fsmpb.Command {
			f.accept(refuse("x"))
			return begin("x", f.attempt(), "a")
		}, KindExists},
		"no id":                   {func(f *fixture) *fsmpb.Command { return begin("", f.attempt(), "a") }, KindMalformed},
		"id with a slash":         {func(f *fixture) *fsmpb.Command { return begin("a/b", f.attempt(), "a") }, KindMalformed},
		"id of 49 bytes":          {func(f *fixture) *fsmpb.Command { return begin(strings.Repeat("x", 49), f.attempt(), "a") }, KindMalformed},
		"digest of 1 byte":        {bad(func(c *fsmpb.Begin) { c.Digest = []byte{1} }), KindMalformed},
		"digest of 32 bytes":      {bad(func(c *fsmpb.Begin) { c.Digest = make([]byte, 32) }), KindMalformed},
		"no branches":             {bad(func(c *fsmpb.Begin) { c.Branches = nil }), KindMalformed},
		"65 branches":             {bad(manyBranches(65, 1)), KindMalformed},
		"participant twice":       {func(f *fixture) *fsmpb.Command { return begin("x", f.attempt(), "a", "b", "a") }, KindMalformed},
		"short branch digest":     {bad(func(c *fsmpb.Begin) { c.Branches[1].Digest = make([]byte, 15) }), KindMalformed},
		"payload over its limit":  {bad(func(c *fsmpb.Begin) { c.Branches[1].Payload = make([]byte, MaxPayloadBytes+1) }), KindMalformed},
		"P18 unknown participant": {func(f *fixture) *fsmpb.Command { return begin("x", f.attempt(), "a", "unknown") }, KindParticipantUnknown},
		"P18 empty participant":   {func(f *fixture) *fsmpb.Command { return begin("x", f.attempt(), "") }, KindParticipantUnknown},
		"P18 removed participant": {func(f *fixture) *fsmpb.Command { f.accept(remove("a")); return begin("x", f.attempt(), "a") }, KindParticipantClosed},
		"P18 draining participant": {func(f *fixture) *fsmpb.Command {
			f.begin("y", "a")
			f.accept(remove("a"))
			return begin("x", f.attempt(), "a")
		}, KindParticipantClosed},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t)
			command := test.command(f)
			f.reject(command, test.want)
		})
	}
}

func manyBranches(n, payload int) func(*fsmpb.Begin) {
	return func(c *fsmpb.Begin) {
		c.Branches = nil
		for i := range n {
			body := make([]byte, payload)
			digest := DigestOf(body)
			c.Branches = append(c.Branches, &fsmpb.BeginBranch{Participant: manyName(i), Payload: body, Digest: digest[:]})
		}
	}
}

func manyName(i int) string { return fmt.Sprint("p", i) }

// The total payload is limited, because a snapshot with a larger record could be written but not read.
func TestBeginTotalPayload(t *testing.T) {
	f := newFixture(t)
	for i := range MaxBranches {
		f.accept(register(manyName(i)))
	}
	f.reject(beginWith("x", f.attempt(), manyBranches(MaxBranches, MaxPayloadBytes)), KindMalformed)
	f.reject(beginWith("x", f.attempt(), manyBranches(5, MaxPayloadBytes)), KindMalformed)
	f.accept(beginWith("x", f.attempt(), manyBranches(MaxBranches, MaxTransactionBytes/MaxBranches)))
	roundTrip(t, f.m)
}

// All commands of an entry are rejected if it is logged in a different term than proposed.
func TestEntryOfAnotherTermIsRejectedWhole(t *testing.T) {
	f := newFixture(t)
	a := f.advance("x", Preparing)
	f.term = 2
	before := f.content()
	for _, c := range append(sample(),
		commit("x", a, VotePrepared, VotePrepared), abort("x", a, VoteNone, VoteNone), refuse("y"), register("d"), remove("a"),
		begin("y", Attempt{1, 2, 1}, "a"), announce("n9"), establish("n9"),
	) {
		if r := f.applyProposed(1, c)[0].Rejection; r == nil || r.Kind != KindWrongTerm || f.content() != before {
			t.Errorf("%v of term 1 changed the state or has the rejection %v", c, r)
		}
	}
	// Only Establish may use term 0, because its proposer does not know the term yet.
	if r := f.applyProposed(0, refuse("y"))[0].Rejection; r == nil || r.Kind != KindWrongTerm || f.content() != before {
		t.Errorf("Refuse of term 0 changed the state or has the rejection %v", r)
	}
	results := f.applyProposed(0, establish("n2"), refuse("z"))
	if results[0].Rejection != nil || results[1].Rejection.Kind != KindWrongTerm {
		t.Fatalf("Establish of term 0: %v", results)
	}
	if node, term := f.m.Leader(); node.ID != "n2" || term != 2 {
		t.Errorf("leader %v of term %d", node, term)
	}
}

// Only the first Establish sets the cluster id and generation 1.
func TestEstablish(t *testing.T) {
	f := newFixture(t)
	other := establish("n2")
	other.GetEstablish().ClusterId = "another"
	f.term = 2
	f.accept(other)
	if f.m.ClusterID() != "c0ffee" || f.m.Generation() != 1 {
		t.Errorf("cluster %q, generation %d", f.m.ClusterID(), f.m.Generation())
	}
	if node, term := f.m.Leader(); node.ID != "n2" || node.RPCAddress != "n2:7000" || term != 2 {
		t.Errorf("leader %v of term %d", node, term)
	}
	if nodes := f.m.Nodes(); len(nodes) != 2 || nodes[0].ID != "n1" || nodes[1].ID != "n2" {
		t.Errorf("nodes %v", nodes)
	}
}

func TestDecideGuards(t *testing.T) {
	tests := map[string]struct {
		command func(a Attempt) *fsmpb.Command
		want    RejectionKind
	}{
		"P3 other attempt":            {func(Attempt) *fsmpb.Command { return commit("x", Attempt{1, 1, 99}, VotePrepared, VotePrepared) }, KindOtherAttempt},
		"P3 no attempt":               {func(Attempt) *fsmpb.Command { return commit("x", Attempt{}, VotePrepared, VotePrepared) }, KindOtherAttempt},
		"P3 other attempt, abort":     {func(Attempt) *fsmpb.Command { return abort("x", Attempt{1, 1, 99}, VoteNone, VoteNone) }, KindOtherAttempt},
		"unknown id":                  {func(a Attempt) *fsmpb.Command { return commit("y", a, VotePrepared, VotePrepared) }, KindNotFound},
		"I3 no votes":                 {func(a Attempt) *fsmpb.Command { return commit("x", a) }, KindVotes},
		"I3 a vote missing":           {func(a Attempt) *fsmpb.Command { return commit("x", a, VotePrepared) }, KindVotes},
		"I3 a vote too many":          {func(a Attempt) *fsmpb.Command { return commit("x", a, VotePrepared, VotePrepared, VotePrepared) }, KindVotes},
		"I3 a vote not received":      {func(a Attempt) *fsmpb.Command { return commit("x", a, VotePrepared, VoteNone) }, KindVotes},
		"I3 an abort among the votes": {func(a Attempt) *fsmpb.Command { return commit("x", a, VoteAborted, VotePrepared) }, KindVotes},
		"abort with too few votes":    {func(a Attempt) *fsmpb.Command { return abort("x", a, VoteAborted) }, KindVotes},
		"an unknown vote":             {func(a Attempt) *fsmpb.Command { return abort("x", a, VoteNone, VoteAborted+1) }, KindVotes},
		"a vote that is 1 modulo 256": {func(a Attempt) *fsmpb.Command {
			c := commit("x", a, VotePrepared, VotePrepared)
			c.GetDecide().Votes[1].Vote = 256 + uint32(VotePrepared)
			return c
		}, KindVotes},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t)
			f.reject(test.command(f.advance("x", Preparing)), test.want)
		})
	}
}

// P4: the first decision wins, even within one entry.
func TestTwoDecisionsInOneEntry(t *testing.T) {
	f := newFixture(t)
	a := f.attempt()
	results := f.apply(begin("x", a, "a", "b"), abort("x", a, VoteNone, VoteNone), commit("x", a, VotePrepared, VotePrepared))
	if results[0].Rejection != nil || results[1].Rejection != nil || results[2].Rejection.Kind != KindDecided {
		t.Fatalf("%v %v %v", results[0].Rejection, results[1].Rejection, results[2].Rejection)
	}
	if f.m.Txn("x").State != Aborting {
		t.Errorf("state %s", f.m.Txn("x").State)
	}
}

// P12: a restart keeps the payloads and the priority, and aborts the previous attempt.
func TestRestart(t *testing.T) {
	f := newFixture(t)
	first := f.begin("x", "a", "b")
	before := f.m.Txn("x")
	second, third := f.attempt(), f.attempt()
	f.accept(restart("x", first, second))
	x := f.accept(restart("x", second, third)).Txn
	if x.State != Preparing || x.Attempt != third || x.Priority() != first || string(x.Payload(1)) != string(before.Payload(1)) {
		t.Errorf("restarted as %+v", x)
	}
	roundTrip(t, f.m)
	f.reject(commit("x", second, VotePrepared, VotePrepared), KindOtherAttempt)
	f.reject(restart("x", first, f.attempt()), KindOtherAttempt)
	f.reject(restart("x", third, second), KindMalformed)
	y := f.begin("y", "a")
	f.reject(restart("x", third, y), KindAttemptBegun)
	f.reject(restart("x", third, Attempt{Generation: 1, Term: third.Term + 1, Sequence: 1}), KindWrongTerm)

	wantStatus := func(a Attempt, want BranchStatus, finished bool) {
		t.Helper()
		if s, done := f.m.BranchStatus("x", a, "b", x.Branches[1].Digest); s != want || done != finished {
			t.Errorf("attempt %s has status %d (finished: %v), want %d (%v)", a, s, done, want, finished)
		}
	}
	wantStatus(first, DecidedAbort, true)
	wantStatus(second, DecidedAbort, true)
	wantStatus(third, Undecided, false)
	f.accept(commit("x", third, VotePrepared, VotePrepared))
	wantStatus(second, DecidedAbort, true)
	wantStatus(third, DecidedCommit, false)
	f.accept(finish("x", third, SettledDone, SettledDone))
	wantStatus(first, DecidedAbort, true)
	must(t, checkDerived(f.m))
}

// P10: since is compared with the highest forgotten Finish, for Begin and Refuse.
func TestSince(t *testing.T) {
	f := newFixture(t)
	f.advance("x", Committed)
	f.advance("y", Aborted)
	fy := f.m.Txn("y").FinishIndex
	f.accept(forgetAll())
	if f.m.ForgottenFinish() != fy {
		t.Fatalf("highest forgotten Finish is %d, want %d", f.m.ForgottenFinish(), fy)
	}
	f.reject(beginWith("x", f.attempt(), since(fy-1), "a"), KindExpired)
	f.reject(beginWith("x", f.attempt(), since(0), "a"), KindExpired)
	f.reject(refuseSince("x", fy-1), KindExpired)
	f.accept(beginWith("x", f.attempt(), since(fy), "a"))
	f.accept(refuseSince("y", fy))
	f.accept(begin("z", f.attempt(), "a"))
	// For a known id, since is ignored.
	f.reject(beginWith("x", f.attempt(), since(0), "a"), KindExists)
	f.reject(refuseSince("y", 0), KindDecided)
}

// An id used again after Forget is another transaction (P3, P8).
func TestReusedID(t *testing.T) {
	f := newFixture(t)
	first := f.advance("x", Committed)
	f.accept(forgetAll())
	second := f.begin("x", "a", "b")
	f.reject(abort("x", first, VoteNone, VoteNone), KindOtherAttempt)
	f.reject(commit("x", first, VotePrepared, VotePrepared), KindOtherAttempt)
	f.accept(abort("x", second, VoteAborted, VoteNone))
	f.reject(finish("x", first, SettledDone, SettledDone), KindOtherAttempt)
	f.reject(giveUp("x", first, "a"), KindOtherAttempt)
	digest := f.m.Txn("x").Branches[0].Digest
	if s, done := f.m.BranchStatus("x", first, "a", digest); s != Forgotten || !done {
		t.Errorf("the first attempt has status %d", s)
	}
	if s, done := f.m.BranchStatus("x", second, "a", digest); s != DecidedAbort || done {
		t.Errorf("the second attempt has status %d", s)
	}
}

func TestHostileIDs(t *testing.T) {
	bad := []string{"", ".", "..", strings.Repeat(".", 48), strings.Repeat("a", 49), "a b", "a/b", "a\x00", "ä", "a\n", "a%", "a:b", "\u202e"}
	for _, id := range bad {
		if CheckID("id", id) == nil {
			t.Errorf("%q was accepted", id)
		}
		f := newFixture(t)
		f.reject(begin(id, f.attempt(), "a"), KindMalformed)
		f.reject(refuse(id), KindMalformed)
		f.reject(commit(id, Attempt{}, VotePrepared), KindNotFound)
		f.reject(finish(id, Attempt{}), KindNotFound)
		f.reject(giveUp(id, Attempt{}, "a"), KindNotFound)
	}
	// Ids that are prefixes of each other, or differ by case or dots, are independent.
	good := []string{"a", "a.", ".a", "a.a", "A", "a-", "a_", "aa", strings.Repeat("a", 48), "..a", "-", "0"}
	f := newFixture(t)
	attempts := map[string]Attempt{}
	for _, id := range good {
		attempts[id] = f.begin(id, "a")
	}
	for i, id := range good {
		f.accept(decide(id, attempts[id], i%2 == 0, VotePrepared))
	}
	for i, id := range good {
		if got := f.m.Txn(id).State.Commit(); got != (i%2 == 0) {
			t.Errorf("%q: commit is %v", id, got)
		}
	}
	roundTrip(t, f.m)
	for _, name := range []string{"", "A", "a b", "a.b", "a_b", strings.Repeat("a", 65), "ä", "a/b"} {
		f.reject(register(name), KindMalformed)
	}
}

// A new generation rejects older attempts, and ids first submitted before it: the lost log may contain them.
func TestNewGeneration(t *testing.T) {
	f := newFixture(t)
	old := f.begin("before", "a")
	if got := f.m.NewestBegun(1, f.term); got != old || f.m.NewestBegun(1, f.term+1).Sequence != 0 {
		t.Fatalf("the newest begun attempt is %s, want %s", got, old)
	}
	before := f.m.Index()
	f.accept(claim("a", 1, 1))
	f.reject(beginWith("x", Attempt{2, f.term, 1}, since(before), "a"), KindExpired)
	f.reject(begin("x", f.attempt(), "a"), KindWrongTerm)
	f.accept(begin("x", Attempt{2, f.term, 1}, "a"))
	if f.accept(establish("n2")); f.m.Generation() != 2 {
		t.Errorf("an ordinary Establish changed the generation to %d", f.m.Generation())
	}
}

// The leader makes these checks too, but its state may change between a check and the command's turn in the log.
func TestCommandsAreCheckedAgainWhenTheyApply(t *testing.T) {
	receipt := func(f *fixture, epoch uint32) *fsmpb.Command {
		c := beginRun("t", "r", f.attempt(), f.index, "bank=a")
		c.GetBegin().Branches[0].Epoch = epoch
		return c
	}
	afterALoss := func(f *fixture, c *fsmpb.Command) *fsmpb.Command {
		f.accept(claim("a", 1, 1))
		return c
	}
	inNextEpoch := func(f *fixture, c *fsmpb.Command) *fsmpb.Command {
		f.commitAtBank("committed")
		f.accept(abort("aborted", f.begin("aborted", "bank"), VoteNone))
		f.advance("elsewhere", Committed)
		f.failOver(0)
		return c
	}

	for name, c := range map[string]struct {
		command func(*fixture) *fsmpb.Command
		want    RejectionKind
	}{
		"a receipt of a later epoch":    {func(f *fixture) *fsmpb.Command { return receipt(f, 2) }, KindOldEpoch},
		"a receipt before an admission": {func(f *fixture) *fsmpb.Command { f.failOver(0); return receipt(f, 2) }, KindOldEpoch},
		"a receipt of an earlier epoch": {func(f *fixture) *fsmpb.Command { return receipt(f, 0) }, KindOldEpoch},

		"an abort of an id that may be lost": {func(f *fixture) *fsmpb.Command { return afterALoss(f, refuse("t")) }, KindExpired},
		"the same with the since of a call": {func(f *fixture) *fsmpb.Command {
			return afterALoss(f, refuseSince("t", SinceOfCall(Since(2, f.index+1))))
		}, KindExpired},
		"an admission from before a loss": {func(f *fixture) *fsmpb.Command { return afterALoss(f, admit("bank", 1, true)) }, KindOldEpoch},
		"a claim without a description": {func(*fixture) *fsmpb.Command {
			c := claim("a", 1, 1)
			c.GetClaim().Description = ""
			return c
		}, KindMalformed},
		"a claim of an invalid name":     {func(*fixture) *fsmpb.Command { return claim("A", 1, 1) }, KindMalformed},
		"an acknowledgement of no claim": {func(*fixture) *fsmpb.Command { return acknowledgeClaim("unknown", true) }, KindParticipantUnknown},

		"an epoch that has begun":        {func(*fixture) *fsmpb.Command { return startEpoch("bank", 1, 0) }, KindOldEpoch},
		"an epoch beyond the limit":      {func(*fixture) *fsmpb.Command { return startEpoch("bank", MaxEpoch+1, 0) }, KindMalformed},
		"an epoch without a database":    {func(*fixture) *fsmpb.Command { return startEpoch("a", 1, 0) }, KindParticipantUnknown},
		"losses without a database":      {func(*fixture) *fsmpb.Command { return acknowledgeLosses("a", 1) }, KindParticipantUnknown},
		"a watermark beyond the log":     {func(f *fixture) *fsmpb.Command { return raiseWatermark("bank", 1, f.m.Position()+1) }, KindMalformed},
		"a watermark before admission":   {func(f *fixture) *fsmpb.Command { return inNextEpoch(f, raiseWatermark("bank", 2, 1)) }, KindOldEpoch},
		"a watermark of the last epoch":  {func(f *fixture) *fsmpb.Command { return inNextEpoch(f, raiseWatermark("bank", 1, 1)) }, KindOldEpoch},
		"an admission of the last epoch": {func(f *fixture) *fsmpb.Command { return inNextEpoch(f, admit("bank", 1, true)) }, KindOldEpoch},

		"a check after the admission":  {func(f *fixture) *fsmpb.Command { f.commitAtBank("t"); return recordCheck("bank", 1, "t", 2) }, KindOldEpoch},
		"a check of the last epoch":    {func(f *fixture) *fsmpb.Command { return inNextEpoch(f, recordCheck("bank", 1, "committed", 2)) }, KindOldEpoch},
		"the loss of an unknown id":    {func(f *fixture) *fsmpb.Command { return inNextEpoch(f, recordCheck("bank", 2, "unknown", 1)) }, KindNotFound},
		"the loss of an abort":         {func(f *fixture) *fsmpb.Command { return inNextEpoch(f, recordCheck("bank", 2, "aborted", 1)) }, KindNotFound},
		"the loss of another's commit": {func(f *fixture) *fsmpb.Command { return inNextEpoch(f, recordCheck("bank", 2, "elsewhere", 1)) }, KindNotFound},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t)
			f.addDatabase()
			f.reject(c.command(f), c.want)
		})
	}
}
