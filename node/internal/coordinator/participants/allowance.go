package participants

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"golang.org/x/time/rate"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
)

// The rates and bursts of an allowance. The bursts cover many agents that restart at once, and an operator who
// settles many branches.
const (
	changeEvery, changeBurst = 50 * time.Millisecond, 200
	lineEvery, lineBurst     = 10 * time.Second, 100
	// Refusals of fabricated runs must not push real outcomes out of retention, which would expire every client's since
	// value. At this rate, it takes an hour to reach fsm.DefaultRetentionOutcomes.
	refusalEvery, refusalBurst = time.Millisecond, 10_000
)

// allowance limits how fast one participant, which may be compromised, can fill the Raft log and the log of this process.
type allowance struct {
	changes, lines, refusals *rate.Limiter
	dropped                  atomic.Int64 // lines since the last one that was written
}

// Allowances has the allowance of each participant, over all leaderships of a process. The zero value is ready to use.
type Allowances struct {
	byName sync.Map // *allowance
}

func (as *Allowances) of(participant string) *allowance {
	a, _ := as.byName.LoadOrStore(participant, &allowance{
		changes: rate.NewLimiter(rate.Every(changeEvery), changeBurst), lines: rate.NewLimiter(rate.Every(lineEvery), lineBurst),
		refusals: rate.NewLimiter(rate.Every(refusalEvery), refusalBurst),
	})
	return a.(*allowance)
}

// Pace delays a participant's request to change the replicated state until its allowance covers it. It does not
// delay other callers.
func (cs *Clients) Pace(ctx context.Context) error {
	if c := access.CallerOf(ctx); c.Role == auth.Participant && cs.Allowances.of(c.Name).changes.Wait(ctx) != nil {
		return rpc.QuotaError(fmt.Errorf("%s may send one registration or audit record every %s", c, changeEvery))
	}
	return nil
}

// MayRefuseRun reports whether a participant's allowance covers the refusal of one more run, and if so deducts it.
func (cs *Clients) MayRefuseRun(participant string) bool {
	return cs.Allowances.of(participant).refusals.Allow()
}

// LogAbout logs an event that a participant can cause at will, unless its allowance is used up.
func (cs *Clients) LogAbout(participant string, level hclog.Level, message string, args ...any) {
	a := cs.Allowances.of(participant)
	if !a.lines.Allow() {
		a.dropped.Add(1)
		return
	}
	if n := a.dropped.Swap(0); n > 0 {
		args = append(args, "dropped_lines", n)
	}
	cs.Log.Log(level, message, append([]any{"participant", participant}, args...)...)
}
