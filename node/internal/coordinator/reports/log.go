package reports

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
	"golang.org/x/time/rate"

	"github.com/concordat-tx/concordat/internal/ending"
)

// The leader's memory is short, so it also writes a line to the process's log for each fault, rollback and slow commit.
// A line has no message, payload or result, because these may contain personal data.

const (
	// Each caller has a bucket of tokens, and each line takes one.
	linesPerSecond, burstOfLines = 10, 300
	// queuedLines is the number of lines that may wait for the logger.
	queuedLines = 1024
	// dropsEvery is how often the log says how many lines it has dropped.
	dropsEvery = 10 * time.Second
)

// kindsOfLines has the level and the message of each result. A line must leave the reserve in its caller's bucket, so
// that a flood of declines cannot displace a fault.
var kindsOfLines = map[ending.Result]struct {
	level   hclog.Level
	message string
	reserve float64
}{
	ending.Fault:    {hclog.Warn, "transaction failed", 0},
	ending.Commit:   {hclog.Info, "transaction committed slowly", burstOfLines / 3},
	ending.Rollback: {hclog.Info, "transaction rolled back", burstOfLines * 2 / 3},
}

// endingLog writes those lines from a goroutine of its own. It is safe for concurrent use.
type endingLog struct {
	log   hclog.Logger
	queue chan *reported

	mu      sync.Mutex            // guards callers and its values
	callers map[string]*allowance // only those that have used a part of theirs
}

type allowance struct {
	tokens  *rate.Limiter
	dropped map[ending.Result]int // since the last line about them
}

func newEndingLog(log hclog.Logger) *endingLog {
	return &endingLog{log: log, queue: make(chan *reported, queuedLines), callers: map[string]*allowance{}}
}

// add queues the line of a transaction, or counts it as dropped. It never blocks.
func (l *endingLog) add(r *reported, result ending.Result) {
	kind := kindsOfLines[result]
	if kind.level < l.log.GetLevel() {
		return
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	caller := r.key().Caller
	a := l.callers[caller]
	if a == nil {
		a = &allowance{tokens: rate.NewLimiter(linesPerSecond, burstOfLines)}
		l.callers[caller] = a
	}

	hasRoom := result == ending.Fault || len(l.queue) < queuedLines/2
	if hasRoom && a.tokens.Tokens() >= kind.reserve+1 && a.tokens.Allow() {
		select {
		case l.queue <- r:
			return
		default:
		}
	}
	if a.dropped == nil {
		a.dropped = map[ending.Result]int{}
	}
	a.dropped[result]++
}

// run writes lines until ctx is done.
func (l *endingLog) run(ctx context.Context) {
	ticker := time.NewTicker(dropsEvery)
	defer ticker.Stop()
	for {
		select {
		case r := <-l.queue:
			l.write(r)
		case <-ticker.C:
			l.writeDrops()
		case <-ctx.Done():
			return
		}
	}
}

// flush writes what is left after run has returned.
func (l *endingLog) flush() {
	for len(l.queue) > 0 {
		l.write(<-l.queue)
	}
	l.writeDrops()
}

func (l *endingLog) write(r *reported) {
	e, key := r.ending(), r.key()
	fields := []any{"txn", r.id, "name", hclog.Quote(key.Name), "caller", key.Caller, "result", string(e.Result)}
	text := func(name, value string) {
		if value != "" {
			fields = append(fields, name, hclog.Quote(value))
		}
	}
	milliseconds := func(name string, d time.Duration) {
		if d > 0 {
			fields = append(fields, name, d.Milliseconds())
		}
	}

	text("cause", e.Cause)
	text("dependency", e.Dependency)
	text("error_name", e.ErrorName)
	text("party", string(e.Party))
	text("participants", strings.Join(r.participants, ","))
	if retries := r.retries(); retries > 0 {
		fields = append(fields, "retries", retries)
	}

	spent := ending.TimeOf(r.timing())
	milliseconds("duration_ms", spent.Total())
	milliseconds("waiting_ms", spent.Waiting)
	milliseconds("earlier_runs_ms", spent.EarlierRuns)
	milliseconds("calls_ms", spent.Calls)
	milliseconds("own_code_ms", spent.OwnCode)
	milliseconds("commit_ms", spent.Commit)
	milliseconds("conflicts_ms", spent.Conflicts.Took)
	text("locked_at", spent.Conflicts.Participant)
	milliseconds("vote_ms", spent.Vote.Took)
	text("slow_voter", spent.Vote.Participant)

	var calls []string
	for _, call := range r.report.GetCalls() {
		calls = append(calls, fmt.Sprintf("%s %d %dms", call.GetService(), call.GetStatus(), call.GetDuration().AsDuration().Milliseconds()))
	}
	text("calls", strings.Join(calls, ", "))
	if omitted := r.report.GetOmittedCalls(); omitted > 0 {
		fields = append(fields, "omitted_calls", omitted)
	}

	kind := kindsOfLines[e.Result]
	l.log.Log(kind.level, kind.message, fields...)
}

// writeDrops writes a line for each caller that has lost some, and forgets the callers whose buckets are full again.
func (l *endingLog) writeDrops() {
	drops := map[string]map[ending.Result]int{}
	l.mu.Lock()
	for caller, a := range l.callers {
		if a.dropped != nil {
			drops[caller], a.dropped = a.dropped, nil
		}
		if a.tokens.Tokens() >= burstOfLines {
			delete(l.callers, caller)
		}
	}
	l.mu.Unlock()

	for caller, dropped := range drops {
		level := hclog.Info
		if dropped[ending.Fault] > 0 {
			level = hclog.Warn
		}
		l.log.Log(level, "transactions were not logged, because there were too many", "caller", caller,
			"faults", dropped[ending.Fault], "slow_commits", dropped[ending.Commit], "rollbacks", dropped[ending.Rollback])
	}
}
