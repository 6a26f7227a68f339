package deadlocks

import (
	"cmp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"

	"github.com/concordat-tx/concordat/node/internal/coordinator/metrics"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// fixture is a Detector with a clock that the test moves.
type fixture struct {
	*Detector
	t      *testing.T
	clock  time.Time
	output strings.Builder
}

func newFixture(t *testing.T) *fixture {
	f := &fixture{t: t, clock: time.UnixMilli(1_800_000_000_000)}
	f.Detector = New(metrics.New(prometheus.NewRegistry()), hclog.New(&hclog.LoggerOptions{Output: &f.output}))
	f.now = func() time.Time { return f.clock }
	return f
}

func (f *fixture) elapse(ms int) { f.clock = f.clock.Add(time.Duration(ms) * time.Millisecond) }

// waits returns a wait of one second. A session is named after its run: "2" and "2x" are branches of run 2. A run with a
// higher number is younger.
func waits(session string, holders ...string) *pb.LockWait {
	w := &pb.LockWait{RunKey: keyOf(session), Session: session, WaitMs: 1000}
	for _, h := range holders {
		w.Holders = append(w.Holders, &pb.LockWait_Holder{RunKey: keyOf(h), Session: h})
	}
	return w
}

func keyOf(session string) (key uint64) {
	for _, digit := range strings.TrimRight(session, "xyz") {
		key = 10*key + uint64(digit-'0')
	}
	return key
}

func protected(w *pb.LockWait) *pb.LockWait { w.Protected = true; return w }
func overdue(w *pb.LockWait) *pb.LockWait   { w.Overdue = true; return w }

func since(ms uint32, w *pb.LockWait) *pb.LockWait { w.WaitMs = ms; return w }

func began(at time.Time, w *pb.LockWait) *pb.LockWait {
	w.Began = uint32(uint16(at.UnixMilli() / 16))
	return w
}

// expect sends a report, and compares its victims with want, a list of sessions with spaces between them.
func (f *fixture) expect(want, participant string, list ...*pb.LockWait) {
	f.t.Helper()
	if got := strings.Join(slices.Sorted(slices.Values(f.Report(participant, list))), " "); got != want {
		f.t.Errorf("the victims at %s are %q, want %q", participant, got, want)
	}
}

func (f *fixture) expectEnding(key uint64, failure pb.Report_Failure, participant string) {
	f.t.Helper()
	if got := cmp.Or(f.EndingOf(key), &Ending{}); got.Failure != failure || got.Participant != participant {
		f.t.Errorf("run %d ended with %s at %q, want %s at %q", key, got.Failure, got.Participant, failure, participant)
	}
}

func TestVictims(t *testing.T) {
	type list = []*pb.LockWait
	for name, c := range map[string]struct {
		a, b     list
		atA, atB string
	}{
		"the younger of two":        {a: list{waits("1", "2")}, b: list{waits("2", "1")}, atB: "2"},
		"only where it waits":       {a: list{waits("2", "1")}, b: list{waits("1", "2")}, atA: "2"},
		"a chain":                   {a: list{waits("1", "2")}, b: list{waits("2", "3")}},
		"two paths to one run":      {a: list{waits("1", "2", "3"), waits("3", "4")}, b: list{waits("2", "4")}},
		"a queue behind a cycle":    {a: list{waits("1", "2"), waits("3", "2")}, b: list{waits("2", "1"), waits("4", "3")}, atB: "2"},
		"a protected run":           {a: list{waits("1", "2")}, b: list{protected(waits("2", "1"))}, atA: "1"},
		"only protected runs":       {a: list{protected(waits("1", "2"))}, b: list{protected(waits("2", "1"))}},
		"a run with one branch":     {a: list{waits("1", "3"), waits("3", "2")}, b: list{waits("2", "1")}, atB: "2"},
		"the database's own cycle":  {a: list{waits("1", "2"), waits("2", "1")}},
		"two branches in one place": {a: list{waits("1", "2"), waits("2x", "1")}, atA: "2x"},
		"a run's own branch":        {a: list{waits("1x", "1")}, atA: "1x"},
		"the waiting branch itself": {a: list{waits("1", "1")}},
		"unknown runs":              {a: list{waits("0", "1")}, b: list{waits("1", "0")}},
		"separate cycles":           {a: list{waits("1", "2"), waits("3", "4")}, b: list{waits("2", "1"), waits("4", "3")}, atB: "2 4"},
		"one victim for two cycles": {a: list{waits("3", "2"), waits("1", "2")}, b: list{waits("2", "1", "3")}, atB: "2"},
		"the branch in the cycle":   {a: list{waits("1", "2"), waits("2y", "3")}, b: list{waits("2", "1")}, atB: "2"},
		"an overdue run":            {a: list{overdue(waits("1", "2"))}, b: list{waits("2", "1")}},
		"another overdue branch":    {a: list{overdue(waits("1x")), waits("1", "2")}, b: list{waits("2", "1")}},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t)
			atA := f.Report("a", c.a)
			f.expect(c.atB, "b", c.b...)
			if got := strings.Join(append(atA, f.Report("a", c.a)...), " "); got != c.atA {
				t.Errorf("the victims at a are %q, want %q", got, c.atA)
			}
		})
	}
}

func TestTheYoungestTransactionLoses(t *testing.T) {
	const cycle = 65_536 * 16 * time.Millisecond
	for name, c := range map[string]struct{ older, younger time.Duration }{
		"plain":        {-2 * time.Second, -time.Second},
		"a fast clock": {-time.Second, 50 * time.Second},
		"many retries": {-15 * time.Minute, -time.Second},
	} {
		for offset := time.Duration(0); offset < cycle; offset += time.Second { // the counter wraps somewhere
			f := newFixture(t)
			f.clock = f.clock.Add(offset)
			f.Report("a", []*pb.LockWait{began(f.clock.Add(c.older), waits("2", "1"))})
			if victims := f.Report("b", []*pb.LockWait{began(f.clock.Add(c.younger), waits("1", "2"))}); len(victims) != 1 {
				t.Fatalf("%s, after %s: the younger run is no victim", name, offset)
			}
		}
	}
}

func TestWaitsMustOverlap(t *testing.T) {
	f := newFixture(t)
	f.expect("", "a", waits("1", "2"))
	f.elapse(50)
	f.expect("", "b", since(49, waits("2", "1"))) // the first wait may have ended before this one began
	f.elapse(50)
	f.expect("", "a", waits("1", "2"))
	f.elapse(50)
	f.expect("2", "b", since(149, waits("2", "1")))
}

func TestReportsAreReplacedAndExpire(t *testing.T) {
	f := newFixture(t)
	f.expect("", "a", waits("1", "2"))
	f.expect("", "a")
	f.expect("", "b", waits("2", "1"))

	f.expect("", "a", waits("1", "2"))
	f.elapse(501)
	f.expect("", "b", waits("2", "1"))

	f.expect("", "a", waits("1", "2"))
	f.elapse(499)
	f.expect("2", "b", waits("2", "1"))
}

func TestAVictimThatStillWaitsIsChosenAgain(t *testing.T) {
	f := newFixture(t)
	for _, want := range []string{"2", "", "", "2"} {
		f.expect("", "a", waits("1", "2"))
		f.expect(want, "b", waits("2", "1"))
		f.elapse(110)
	}
	if n := testutil.ToFloat64(f.metrics.Deadlocks.WithLabelValues("b")); n != 1 {
		t.Errorf("the victim was counted %v times", n)
	}
	if n := strings.Count(f.output.String(), "deadlock detected"); n != 1 {
		t.Errorf("the victim was logged %d times", n)
	}
}

func TestAnOldReportOfAnEndedWaitMakesNoSecondVictim(t *testing.T) {
	f := newFixture(t)
	f.expect("", "a", waits("1", "2"))
	f.elapse(10)
	f.expect("", "a", overdue(waits("1", "2")))
	f.elapse(400)
	f.expect("", "b", waits("2", "1"))

	f.expect("", "a", waits("1", "2")) // the termination has missed
	f.expect("2", "b", waits("2", "1"))
}

func TestEndings(t *testing.T) {
	f := newFixture(t)
	f.expect("", "a", waits("1", "2"), overdue(waits("3")))
	f.expect("2", "b", waits("2", "1"))
	f.elapse(100)
	f.expect("", "b", overdue(waits("2", "1"))) // it is being ended already

	f.elapse(59_000)
	f.expectEnding(1, 0, "")
	f.expectEnding(2, pb.Report_DEADLOCK, "b")
	f.expectEnding(3, pb.Report_LOCK_TIMEOUT, "a")
	f.elapse(1000)
	f.expectEnding(2, 0, "")
}

func TestMemoryAndLogAreBounded(t *testing.T) {
	f := newFixture(t)
	selfDeadlock := func(key uint64) {
		f.expect("x", "a", &pb.LockWait{RunKey: key, Session: "x", Holders: []*pb.LockWait_Holder{{RunKey: key, Session: "y"}}})
	}
	for key := range uint64(2 * keptEndings) {
		selfDeadlock(key + 1)
	}
	f.expectEnding(keptEndings, 0, "")
	f.expectEnding(keptEndings+1, pb.Report_DEADLOCK, "a")
	if n := strings.Count(f.output.String(), "\n"); n != burstOfLines {
		t.Errorf("the log has %d lines", n)
	}

	f.elapse(1000)
	selfDeadlock(1)
	if !strings.Contains(f.output.String(), "unlogged_deadlocks=19970") {
		t.Errorf("the log does not say how many lines it lacks:\n%s", &f.output)
	}
}

func TestEndsAreHashedOnlyAfterADeadlock(t *testing.T) {
	f := newFixture(t)
	wantWanting := func(want bool) {
		t.Helper()
		if f.Names.NoteEnd(Name{ID: "id"}, "run"); f.Names.IsWanting() != want {
			t.Errorf("the leader wants names: %t", !want)
		}
	}
	f.expect("", "a", waits("1", "2"))
	wantWanting(false)
	f.expect("2", "b", waits("2", "1"))
	wantWanting(true)
	f.elapse(60_001)
	wantWanting(false)
}
