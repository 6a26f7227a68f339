package caller

import (
	"context"
	"math"
	"testing"
	"time"
)

func TestCancelledWaitLeavesNoState(t *testing.T) {
	var ls limiter
	var permits []*permit
	for range minLimit {
		p, _ := ls.acquire(context.Background(), "name", time.Hour, 0) // after an outage
		permits = append(permits, p)
	}

	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	if p, _ := ls.acquire(ctx, "name", 0, time.Hour); p != nil {
		t.Fatal("a cancelled run was admitted")
	}

	for _, p := range permits {
		ls.release(p)
	}
	if len(ls.limits) > 0 {
		t.Errorf("the state of an idle name is kept: %v", ls.limits)
	}
}

func TestLimitAdapts(t *testing.T) {
	unlimited := math.Inf(1)
	l := &limit{initial: unlimited, base: unlimited, running: 100}
	l.waiting.PushBack(&permit{})
	now := time.Now()

	for _, step := range []struct {
		what        string
		after, took time.Duration
		result      permit
		want        float64
	}{
		{"a timeout", 0, 10 * time.Second, permit{}, unlimited},
		{"a fast commit", 0, time.Millisecond, permit{committed: true}, unlimited},
		{"exhaustion beside fast commits", time.Second, 0, permit{exhausted: "pool"}, unlimited},
		{"exhaustion without them", fastFor, 0, permit{exhausted: "pool"}, 99},
		{"another exhaustion", 0, 0, permit{exhausted: "pool"}, 98},
		{"another kind of failure", 0, 0, permit{}, 98},
		{"a timeout under a limit", 0, 10 * time.Second, permit{}, 98},
		{"a fast commit", 0, time.Millisecond, permit{committed: true}, 99},
		{"a slow commit", 0, 5 * time.Second, permit{committed: true}, 99},
		{"two seconds", 2 * time.Second, 0, permit{}, 100},
		{"a minute", 58 * time.Second, 0, permit{}, 98 + 1<<30},
		{"a new exhaustion", 0, 0, permit{exhausted: "pool"}, 99},
	} {
		now = now.Add(step.after)
		step.result.grantedAt = now.Add(-step.took)
		if l.adjust(&step.result, now); l.value(now) != step.want {
			t.Fatalf("after %s, the limit is %v, want %v", step.what, l.value(now), step.want)
		}
	}
}

func TestSubmittedTransactionsAreLimitedFromTheStart(t *testing.T) {
	var ls limiter
	for i := range 33 {
		if p, _ := ls.acquire(context.Background(), submittedName, 0, 0); (p != nil) != (i < 32) {
			t.Fatalf("transaction %d got the permit %v", i, p)
		}
	}
}

func TestLimitOfSubmittedTransactionsReturnsToItsInitialValue(t *testing.T) {
	l := &limit{initial: submittedLimit}
	now := time.Now()
	l.decrease(minLimit, "an outage", now)
	if value := l.value(now.Add(time.Minute)); value != 32 {
		t.Errorf("after a minute, the limit is %v", value)
	}
}

// A transaction that is always slow must not be mistaken for one that is queuing, nor the reverse.
func TestSlownessIsRelativeToTheBaseline(t *testing.T) {
	for name, c := range map[string]struct {
		before, after time.Duration // the duration of commits, before and after the first exhaustion; 0 for no commits
		limited       bool
	}{
		"always slow":               {2 * time.Second, 2 * time.Second, false},
		"slower than before":        {2 * time.Second, 3 * time.Second, true},
		"overloaded from the start": {0, 2 * time.Second, true},
	} {
		now := time.Now()
		l := &limit{initial: math.Inf(1), base: 1000, decreasedAt: now, running: 100}
		for _, took := range []time.Duration{c.before, c.after} {
			for i := 0; took > 0 && i < 2*window; i++ {
				l.adjust(&permit{committed: true, grantedAt: now.Add(-took)}, now)
			}
			l.adjust(&permit{exhausted: "pool"}, now)
		}
		if l.hasRoom(now) == c.limited {
			t.Errorf("%s: the limit is %v", name, l.value(now))
		}
	}
}
