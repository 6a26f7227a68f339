package twophase

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
)

func config() *Config {
	return &Config{
		RetryMin: 20 * time.Millisecond, RetryMax: 2 * time.Second,
		Jitter:  func(d time.Duration) time.Duration { return d },
		InOrder: func(*fsm.Txn) bool { return false }, Reach: func(string) Reach { return Up }, Backlog: func() int64 { return 0 },
	}
}

func preparing(participants ...string) *fsm.Txn {
	t := &fsm.Txn{ID: "t", Attempt: fsm.Attempt{Generation: 1, Term: 2, Sequence: 3}, State: fsm.Preparing, TimeoutMS: 1000}
	for _, p := range participants {
		t.Branches = append(t.Branches, fsm.Branch{Participant: p})
	}
	return t
}

// decided returns the record after the driver's Decide is applied.
func decided(d *Driver) *fsm.Txn {
	t := *d.Record()
	t.Branches = slices.Clone(t.Branches)
	t.State = fsm.Aborting
	if d.decision.Commit {
		t.State = fsm.Committing
	} else {
		t.Reason = d.decision.Reason
	}
	awaitsAck := false
	for i := range t.Branches {
		t.Branches[i].Vote = d.Branch(i).Answer.Vote
		if t.Branches[i].Vote == fsm.VoteReadOnly {
			t.Branches[i].Settled = fsm.SettledDone
		} else {
			awaitsAck = true
		}
	}
	if !awaitsAck {
		t.State += 2
	}
	return &t
}

func finished(d *Driver) *fsm.Txn {
	t := *d.Record()
	t.State += 2
	return &t
}

func expect(t *testing.T, what string, effects []Effect, want ...Op) {
	t.Helper()
	var got []Op
	for _, e := range effects {
		got = append(got, e.Op)
	}
	if !slices.Equal(got, want) {
		t.Fatalf("%s: effects %v, want %v", what, got, want)
	}
}

const yes, no = fsm.VotePrepared, fsm.VoteAborted

var errLost = errors.New("lost")

func TestCommit(t *testing.T) {
	d, e := New(config(), preparing("a", "b"), 1)
	expect(t, "start", e, Prepare, Prepare)
	expect(t, "first vote", d.OnVote(2, 0, PrepareResult{Vote: yes}))
	expect(t, "last vote", d.OnVote(3, 1, PrepareResult{Vote: yes}), Decide)
	if !d.decision.Commit {
		t.Fatal("decided to abort")
	}
	expect(t, "decided", d.OnApplied(4, decided(d)), Decided, Commit, Commit)
	expect(t, "first ack", d.OnAck(5, 1, fsm.SettledDone))
	expect(t, "last ack", d.OnAck(6, 0, fsm.SettledDone), Completed, Finish)
	expect(t, "finished", d.OnApplied(7, finished(d)))
	if !d.Finished() {
		t.Fatal("not finished")
	}
}

func TestFirstNoAbortsWithItsReasonAndName(t *testing.T) {
	d, _ := New(config(), preparing("a", "b"), 1)
	e := d.OnVote(2, 1, PrepareResult{Vote: no, Reason: &fsm.Reason{Code: 1, Message: "no seat"}})
	expect(t, "no", e, Decide)
	got := d.decision
	if got.Commit || got.Reason.Participant != "b" || got.Reason.Message != "no seat" {
		t.Fatalf("decision %+v %+v", got, got.Reason)
	}
	expect(t, "a late yes changes nothing", d.OnVote(3, 0, PrepareResult{Vote: yes}))
	// The branch that voted no also gets a Rollback: its tombstone rejects a delayed Prepare.
	expect(t, "decided", d.OnApplied(4, decided(d)), Decided, Rollback, Rollback)
}

func TestTimeoutNamesTheMissingVote(t *testing.T) {
	d, _ := New(config(), preparing("a", "b"), 0)
	d.OnVote(1, 0, PrepareResult{Vote: yes})
	if d.Next() != time.Second {
		t.Fatalf("wakes at %v, want the deadline", d.Next())
	}
	expect(t, "deadline", d.OnTime(time.Second), Decide)
	if r := d.decision.Reason; r.Code != reasonTimeout || r.Participant != "b" || r.Message != "no vote within the prepare budget of 1s" {
		t.Fatalf("reason %+v", r)
	}
	d, _ = New(config(), preparing("a"), 0)
	d.OnFailed(1, 0, Prepare, errLost)
	d.OnTime(time.Second)
	if got := d.decision.Reason.Message; !strings.HasSuffix(got, ": lost") {
		t.Errorf("the reason does not say why the calls failed: %s", got)
	}
}

// A Decide that is too large for a log entry would leave the transaction PREPARING forever.
func TestLongReasonIsTruncated(t *testing.T) {
	d, _ := New(config(), preparing("a"), 0)
	d.OnVote(1, 0, PrepareResult{Vote: no, Reason: &fsm.Reason{Message: strings.Repeat("x", 300<<10)}})
	if size := proto.Size(DecideCommand(d)); size > 3*fsm.MaxReasonBytes {
		t.Errorf("the command has %d bytes", size)
	}
}

func TestFailedPrepareIsRetriedWithinTheBudget(t *testing.T) {
	d, _ := New(config(), preparing("a"), 0)
	expect(t, "failure", d.OnFailed(time.Millisecond, 0, Prepare, errLost))
	if d.Next() != 21*time.Millisecond {
		t.Fatalf("wakes at %v", d.Next())
	}
	e := d.OnTime(21 * time.Millisecond)
	expect(t, "retry", e, Prepare)
	if e[0].Budget != time.Second-21*time.Millisecond {
		t.Fatalf("budget %v", e[0].Budget)
	}
	if d.Branch(0).Failed != 1 {
		t.Fatalf("failing %d", d.Branch(0).Failed)
	}
}

func TestReachableEndsBackoff(t *testing.T) {
	rec := preparing("a")
	rec.State = fsm.Committing
	d, e := New(config(), rec, 1)
	expect(t, "resumed", e, Commit)
	now := time.Duration(1)
	for range 10 { // enough to reach RetryMax
		d.OnFailed(now, 0, Commit, errLost)
		now = d.Next()
		expect(t, "retry", d.OnTime(now), Commit)
	}
	d.OnFailed(now, 0, Commit, errLost)
	if d.Next() != now+2*time.Second {
		t.Fatalf("back-off ends at %v, want the cap", d.Next()-now)
	}
	expect(t, "reachable", d.OnReachable(now+time.Millisecond, 0), Commit)
}

func TestParticipantThatIsDownIsNotCalledUntilItAnswers(t *testing.T) {
	rec := preparing("a")
	rec.State = fsm.Aborting
	d, _ := New(config(), rec, 1)
	expect(t, "down", d.OnFailed(2, 0, Rollback, ErrDown))
	if d.Next() != 2+2*time.Second || d.Branch(0).Failed != 1 {
		t.Fatalf("next call at %v, failing %d", d.Next(), d.Branch(0).Failed)
	}
	expect(t, "a late Prepare failure is ignored", d.OnFailed(3, 0, Prepare, ErrDown))
	expect(t, "reachable", d.OnReachable(4, 0), Rollback)
}

func TestLargeBacklogIsRetriedLessOften(t *testing.T) {
	for backlog, want := range map[int64]time.Duration{4999: 2 * time.Second, 100_000: 42 * time.Second} {
		cfg := config()
		rec := preparing("a")
		cfg.Backlog = func() int64 { return backlog }
		rec.State = fsm.Aborting
		d, _ := New(cfg, rec, 1)
		if d.OnFailed(2, 0, Rollback, ErrDown); d.Next() != 2+want {
			t.Errorf("backlog of %d: next call after %v, want %v", backlog, d.Next()-2, want)
		}
	}
}

func TestLatePrepareResponsesAreIgnored(t *testing.T) {
	d, _ := New(config(), preparing("a", "b"), 1)
	d.OnVote(2, 0, PrepareResult{Vote: no})
	d.OnApplied(3, decided(d))
	expect(t, "late vote", d.OnVote(4, 1, PrepareResult{Vote: yes}))
	expect(t, "late failure", d.OnFailed(5, 1, Prepare, errLost))
	if d.Next() != 0 {
		t.Fatalf("a retry is scheduled at %v although both Rollbacks are in flight", d.Next())
	}
}

func TestReadOnlyBranchesGetNoPhaseTwo(t *testing.T) {
	d, _ := New(config(), preparing("a", "b"), 1)
	d.OnVote(2, 0, PrepareResult{Vote: fsm.VoteReadOnly})
	d.OnVote(2, 1, PrepareResult{Vote: yes})
	expect(t, "decided", d.OnApplied(3, decided(d)), Decided, Commit)
	d, _ = New(config(), preparing("a"), 1)
	d.OnVote(2, 0, PrepareResult{Vote: fsm.VoteReadOnly})
	expect(t, "all read-only", d.OnApplied(3, decided(d)), Decided, Completed)
	if !d.Finished() {
		t.Fatal("not finished")
	}
}

func TestFailedProposalIsRetried(t *testing.T) {
	d, _ := New(config(), preparing("a"), 0)
	d.OnVote(1, 0, PrepareResult{Vote: yes})
	expect(t, "not applied", d.OnNotApplied(2))
	expect(t, "again", d.OnTime(d.Next()), Decide)
}
