package deadlocks

import (
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
	"golang.org/x/time/rate"

	"github.com/concordat-tx/concordat/node/internal/coordinator/metrics"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// reportLife is how long a report counts. An agent sends several in that time.
	reportLife = 500 * time.Millisecond
	// endingTime is how long a run counts as gone after its agent has set out to end it. If it still waits after that, the
	// termination has missed, and the run can be chosen again.
	endingTime = 300 * time.Millisecond
	// The leader remembers at most keptEndings ended waits, each for endingLife.
	keptEndings = 10_000
	endingLife  = time.Minute

	linesPerSecond, burstOfLines = 1, 30
)

// Ending says why an agent has ended a branch that waited. It never changes.
type Ending struct {
	// Failure is DEADLOCK or LOCK_TIMEOUT.
	Failure pb.Report_Failure
	// Participant is where the branch waited.
	Participant string
	// Holder is the run for which it waited, or nil if there was none.
	Holder *Run
	// In a deadlock, Waiter is the run that waited for this one, at the participant BlockedAt.
	Waiter    *Run
	BlockedAt string

	At time.Time
}

// Detector finds the deadlocks of one leadership. It is safe for concurrent use.
type Detector struct {
	Names *Names

	metrics *metrics.Leader
	log     hclog.Logger
	now     func() time.Time

	mu       sync.Mutex        // guards the fields below
	reports  map[string]report // by participant
	endings  memory[*Ending]
	lines    *rate.Limiter
	unlogged int // deadlocks since the last line
}

// New returns a Detector that knows no waits.
func New(m *metrics.Leader, log hclog.Logger) *Detector {
	d := &Detector{
		metrics: m, log: log, now: time.Now,
		reports: map[string]report{},
		endings: memory[*Ending]{maxAge: endingLife, maxEntries: keptEndings},
		lines:   rate.NewLimiter(linesPerSecond, burstOfLines),
	}
	d.Names = newNames(func() time.Time { return d.now() })
	return d
}

// Report replaces the waits of a participant, and returns those of their sessions that are victims. A victim that waits
// elsewhere is left to that participant's next report, which shows whether it still waits.
func (d *Detector) Report(participant string, waits []*pb.LockWait) (victims []string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	now := d.now()
	isEnding := func(key uint64) bool {
		e := d.endings.get(key, now)
		return e != nil && now.Sub(e.at) < endingTime
	}

	waits = slices.DeleteFunc(slices.Clone(waits), func(w *pb.LockWait) bool { return w.GetRunKey() == 0 })
	for _, w := range waits {
		if w.GetOverdue() && !isEnding(w.GetRunKey()) {
			e := &Ending{Failure: pb.Report_LOCK_TIMEOUT, Participant: participant, At: now}
			if holders := w.GetHolders(); len(holders) > 0 {
				e.Holder = d.Names.want(holders[0].GetRunKey())
			}
			d.endings.put(w.GetRunKey(), now, e)
		}
	}
	waits = slices.DeleteFunc(waits, (*pb.LockWait).GetOverdue)

	maps.DeleteFunc(d.reports, func(name string, r report) bool { return name == participant || now.Sub(r.received) > reportLife })
	if len(waits) == 0 {
		return nil
	}
	d.reports[participant] = report{now, waits}

	for _, c := range newGraph(d.reports, now, isEnding).cycles() {
		if c.victim.participant == participant {
			d.noteVictim(c, now)
			victims = append(victims, c.victim.session)
		}
	}

	// This report may outlive endingTime. Only a later one can show that a termination has missed.
	d.reports[participant] = report{now, slices.DeleteFunc(waits, func(w *pb.LockWait) bool { return isEnding(w.GetRunKey()) })}
	return victims
}

// noteVictim remembers a victim, and counts and logs it unless it was chosen before. It needs d.mu.
func (d *Detector) noteVictim(c cycle, now time.Time) {
	key := c.victim.run.key
	earlier := d.endings.get(key, now)
	d.endings.put(key, now, &Ending{
		Failure: pb.Report_DEADLOCK, Participant: c.victim.participant, Holder: d.Names.want(c.waitsFor.key),
		Waiter: d.Names.want(c.blocked.run.key), BlockedAt: c.blocked.participant, At: now,
	})
	if earlier != nil && earlier.value.Failure == pb.Report_DEADLOCK {
		return
	}

	d.metrics.Deadlocks.WithLabelValues(c.victim.participant).Inc()
	if !d.lines.AllowN(now, 1) {
		d.unlogged++
		return
	}
	fields := []any{
		"victim", fmt.Sprintf("%012x", key), "waits_at", c.victim.participant, "waits_for", fmt.Sprintf("%012x", c.waitsFor.key),
		"blocks_at", c.blocked.participant, "blocks", fmt.Sprintf("%012x", c.blocked.run.key),
	}
	if d.unlogged > 0 {
		fields = append(fields, "unlogged_deadlocks", d.unlogged)
		d.unlogged = 0
	}
	d.log.Warn("deadlock detected", fields...)
}

// EndingOf returns why a waiting branch of a run was ended, or nil if none was in the last minute.
func (d *Detector) EndingOf(runKey uint64) *Ending {
	d.mu.Lock()
	defer d.mu.Unlock()
	if e := d.endings.get(runKey, d.now()); e != nil {
		return e.value
	}
	return nil
}
