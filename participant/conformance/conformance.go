package conformance

import (
	"context"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/participant/internal/suite"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Harness gives the suite access to a resource manager with an initially empty store. The suite ends with a call
// to Crash; the caller removes the store.
type Harness struct {
	// Open opens the store and recovers its durable state. It is called first and after every Crash.
	Open func(ctx context.Context) (resource.Manager, error)
	// Crash abandons the resource manager as SIGKILL would: nothing is flushed and calls in flight fail. It must
	// be idempotent, and Open must work afterwards.
	Crash func() error
	// Work returns a payload that increments key.
	Work func(key string) []byte
	// Refused returns a payload on key that votes ABORTED(RefusedCode).
	Refused func(key string) []byte
	// RefusedCode defaults to CONDITION.
	RefusedCode pb.Reason_Code
	// Effect returns the committed value of key, or 0 if it is missing. It must not wait for locks.
	Effect func(ctx context.Context, key string) (int64, error)
	// CrashAtWrite schedules a crash just before the nth durable write from now, or just after it if after is set.
	// 1 is the next write, and 0 cancels the crash. The interrupted call and all later calls must fail until the next
	// Open. If nil, the checks that need it are skipped.
	CrashAtWrite func(n int, after bool)
	// Exclusive means that a prepared branch locks its key: other branches wait or vote ABORTED(CONFLICT).
	Exclusive bool
	// Outside means that effects are applied in an external service. A crash during Commit may then leave a
	// prepared branch whose effect is already visible. The retried Commit must not apply it twice.
	Outside bool
	// Schedules is the number of random schedules. The default is 100.
	Schedules int
	// Seed selects the random schedules. A failure names its seed.
	// The same Seed and Schedules repeat the requests and crashes, but not the timing of goroutines.
	Seed uint64
}

// Test runs each check as a subtest against a resource manager. The checks share one store.
func Test(t *testing.T, h Harness) {
	t.Helper()
	subtest := func(name string, run func() suite.Result) {
		t.Run(name, func(t *testing.T) {
			switch r := run(); r.Status {
			case suite.Fail:
				t.Errorf("%s\nsent:     %s\nexpected: %s\ngot:      %s\nwhy:      %s", r.Rule, r.Sent, r.Expected, r.Got, r.Why)
			case suite.Skip:
				t.Skip(r.Note)
			}
		})
	}
	if _, err := suite.Run(t.Context(), suite.Config{Harness: (*suite.Harness)(&h), Patience: time.Minute, Subtest: subtest}); err != nil {
		t.Fatal(err)
	}
}
