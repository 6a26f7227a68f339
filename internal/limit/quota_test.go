package limit

import (
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestQuota(t *testing.T) {
	q := &Quota{Capacity: 1700, Of: "seats"}
	fill := func(owner string) (taken int) {
		for q.Take(owner, 1) == nil {
			taken++
		}
		return taken
	}
	if n := fill("ann"); n != 1600 {
		t.Errorf("an owner alone gets %d", n)
	}
	if err := q.Check("ann", 1); !strings.Contains(err.Error(), "ann has reached its share of the 1700 seats: it holds 1600") {
		t.Error(err)
	}
	q.Add("ann", 500)
	if q.Check("bob", 101) == nil {
		t.Error("an owner gets more than is free")
	}
	if n := fill("bob"); n != 95 {
		t.Errorf("while the first owner exceeds the capacity, the second gets %d", n)
	}
	q.Add("ann", -500)
	for range 2000 { // each returns one and takes what it can
		for _, owner := range []string{"ann", "bob"} {
			q.Add(owner, -1)
			fill(owner)
		}
	}
	if ann, bob := q.held["ann"], q.held["bob"]; max(ann, bob)-min(ann, bob) > alpha || ann+bob < 1600 {
		t.Errorf("two owners that want more hold %d and %d", ann, bob)
	}
	q.Add("ann", -q.held["ann"])
	if q.Add("bob", -q.held["bob"]); q.Used() != 0 || q.counted != 0 || len(q.held) != 0 {
		t.Errorf("%d, %d and %v are left", q.Used(), q.counted, q.held)
	}
}

// A server runs 64 calls at a time in order of arrival, for 30 ms each, in virtual time.
func TestTurns(t *testing.T) {
	const slots, callTime, duration = 64, 30 * time.Millisecond, 6 * time.Second
	const full = int(slots * duration / callTime)
	for name, test := range map[string]struct {
		callers, otherCallers int
		slow                  bool // the calls of the first owner wait a second for something else
		want, otherWant       int
	}{
		"alone":                {500, 0, false, full, 0},
		"a flood":              {500, 64, false, full * 15 / 100, full * 7 / 10},
		"equals":               {64, 64, false, full * 45 / 100, full * 45 / 100},
		"two floods":           {500, 300, false, full / 10, full * 4 / 10},
		"slow calls":           {500, 8, true, 300 * 5, full / 8},
		"an occasional caller": {3000, 1, true, 3000 * 6, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			turns := &Turns{}
			server := make(chan struct{}, slots)
			ctx, cancel := context.WithTimeout(t.Context(), duration+1)
			defer cancel()
			var all sync.WaitGroup
			run := func(owner string, callers int, slow bool) *atomic.Int64 {
				calls := new(atomic.Int64)
				for range callers {
					all.Go(func() {
						for ctx.Err() == nil {
							end, err := turns.Wait(ctx, owner)
							if err != nil {
								return
							}
							if slow {
								time.Sleep(time.Second)
							} else {
								server <- struct{}{}
								time.Sleep(callTime)
								<-server
							}
							if end(); ctx.Err() == nil {
								calls.Add(1)
							}
						}
					})
				}
				return calls
			}
			first, other := run("ann", test.callers, test.slow), run("bob", test.otherCallers, false)
			if all.Wait(); int(first.Load()) < test.want || int(other.Load()) < test.otherWant {
				t.Errorf("%s: %d and %d calls, want at least %d and %d", name, first.Load(), other.Load(), test.want, test.otherWant)
			}
			synctest.Wait() // for the timers that end turns
			if turns.all.inFlight != 0 {
				t.Errorf("%s: %d turns are left", name, turns.all.inFlight)
			}
		})
	}
}
