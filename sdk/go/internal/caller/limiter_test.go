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
	l := &limit{value: unlimited, initial: unlimited, running: 100}
	now := time.Now()

	for _, step := range []struct {
		what        string
		after, took time.Duration
		result      permit
		want        float64
	}{
		{"a fast commit", 0, time.Millisecond, permit{committed: true}, unlimited},
		{"exhaustion beside fast commits", time.Second, 0, permit{exhausted: "pool"}, unlimited},
		{"exhaustion without them", fastFor, 0, permit{exhausted: "pool"}, 99},
		{"another exhaustion", 0, 0, permit{exhausted: "pool"}, 98},
		{"another kind of failure", 0, 0, permit{}, 98},
		{"a fast commit", 0, time.Millisecond, permit{committed: true}, 99},
		{"a slow commit", 0, 5 * time.Second, permit{committed: true}, 99.05},
		{"a slow commit after the congestion", time.Minute, 5 * time.Second, permit{committed: true}, 100.05},
	} {
		now = now.Add(step.after)
		step.result.grantedAt = now.Add(-step.took)
		if l.adjust(&step.result, now); l.value != step.want {
			t.Fatalf("after %s, the limit is %v, want %v", step.what, l.value, step.want)
		}
	}
}

func TestSubmittedTransactionsAreLimitedFromTheStart(t *testing.T) {
	var ls limiter
	for i := range submittedLimit + 1 {
		if p, _ := ls.acquire(context.Background(), submittedName, 0, 0); (p != nil) != (i < submittedLimit) {
			t.Fatalf("transaction %d got the permit %v", i, p)
		}
	}
}
