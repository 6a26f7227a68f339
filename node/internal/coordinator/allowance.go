package coordinator

import (
	"context"
	"fmt"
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
	// Invented runs must not fill the retention, which would make the since of every client expire. At this rate
	// they need an hour for fsm.DefaultRetentionOutcomes.
	refusalEvery, refusalBurst = time.Millisecond, 10_000
)

// allowance limits how fast one participant, which may be compromised, can fill the Raft log and the log of this process.
type allowance struct {
	changes, lines, refusals *rate.Limiter
	dropped                  atomic.Int64 // lines since the last one that was written
}

func (c *Coordinator) allowanceOf(participant string) *allowance {
	a, _ := c.allowances.LoadOrStore(participant, &allowance{
		changes: rate.NewLimiter(rate.Every(changeEvery), changeBurst), lines: rate.NewLimiter(rate.Every(lineEvery), lineBurst),
		refusals: rate.NewLimiter(rate.Every(refusalEvery), refusalBurst),
	})
	return a.(*allowance)
}

// pace delays a participant's request to change the replicated state until its allowance covers it. It does not
// delay other callers.
func (l *Leadership) pace(ctx context.Context) error {
	if c := access.CallerOf(ctx); c.Role == auth.Participant && l.allowanceOf(c.Name).changes.Wait(ctx) != nil {
		return rpc.QuotaError(fmt.Errorf("%s may send one registration or audit record every %s", c, changeEvery))
	}
	return nil
}

// logAbout logs an event that a participant can cause at will, unless its allowance is used up.
func (l *Leadership) logAbout(participant string, level hclog.Level, message string, args ...any) {
	a := l.allowanceOf(participant)
	if !a.lines.Allow() {
		a.dropped.Add(1)
		return
	}
	if n := a.dropped.Swap(0); n > 0 {
		args = append(args, "dropped_lines", n)
	}
	l.Log.Log(level, message, append([]any{"participant", participant}, args...)...)
}
