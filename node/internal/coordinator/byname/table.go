package byname

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/concordat-tx/concordat/internal/ending"
	"github.com/concordat-tx/concordat/node/internal/coordinator/metrics"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// The names that the leader gives, besides ending.Submitted. A caller that uses one of them affects only its own rows.
const (
	Abandoned = "(abandoned)" // the runs whose callers have died; their caller is Unknown
	Unnamed   = "(unnamed)"   // the interactive transactions without a reported name
	Unknown   = "(unknown)"
	Other     = "(other)" // the callers, names or dependencies beyond a limit
)

const (
	// A new name beyond one of these limits is counted as Other. It never takes the place of another, so a caller with
	// too many names loses only its own. Beyond maxNames, a caller that has a row can still get one for ending.Submitted
	// and one for Other.
	maxNamesPerCaller, maxNames = 100, 500
	// maxDependencies limits the combinations of a cause and a dependency for each name in the same way.
	maxDependencies = 8
	// idleAfter is the time without a transaction after which a name or a cause frees its place.
	idleAfter = time.Hour
)

// Key identifies a row of the table.
type Key struct{ Caller, Name string }

// Cause says why a transaction has failed.
type Cause struct {
	Kind       string // from a fixed set, such as UNAVAILABLE
	Dependency string // the participant or service, if it is known
}

// Ending describes one transaction, or several that have ended in the same way.
type Ending struct {
	Key
	Result ending.Result
	Cause  Cause // only of a Fault
	// ErrorName is not part of the Cause, because the caller chooses it. Only the latest of each cause is kept.
	ErrorName string
	Duration  time.Duration // 0 if it is unknown
	Count     uint32
	// Participants, each named once, are those at which it had a branch. Abandoned runs are compared with their other transactions.
	Participants []string
}

// Table holds a row for each caller and name. It outlives a leadership, so that its counters never fall. It is safe for
// concurrent use.
type Table struct {
	metrics *metrics.Leader
	created time.Time

	mu        sync.Mutex // guards the fields below, and the rows
	rows      map[Key]*row
	rowsOf    map[string]int // the number of rows of each caller
	outages   map[source]*outage
	leadSince clock
}

// row holds what is known about one name of one caller.
type row struct {
	key        Key
	lastSeen   clock
	lastResult ending.Result // empty unless a transaction has ended during this leadership

	commits, rollbacks prometheus.Counter
	durations          prometheus.Observer
	failing            prometheus.Gauge
	causes             map[Cause]*causeCount

	lastMinute window[summary]
	streak     streak
}

// causeCount counts the faults of a row that have one cause.
type causeCount struct {
	lastSeen   clock
	lastError  string // its ErrorName
	total      prometheus.Counter
	lastMinute window[uint64]
}

// New returns an empty table.
func New(m *metrics.Leader) *Table {
	return &Table{metrics: m, created: time.Now(), rows: map[Key]*row{}, rowsOf: map[string]int{}, outages: map[source]*outage{}}
}

func (t *Table) now() clock { return time.Since(t.created) }

// Add counts e.Count transactions that have just ended. isSample is true for one commit of each name in each slot of 10 s.
func (t *Table) Add(e Ending) (isSample bool) {
	t.mu.Lock()
	defer t.mu.Unlock()

	now := t.now()
	t.addToOutages(e, now)

	r := t.rowFor(e.Key)
	r.lastSeen = now
	r.lastResult = e.Result
	slot := r.lastMinute.at(now)
	isSample = e.Result == ending.Commit && slot.commits == 0
	slot.add(e)
	r.streak.add(e, nameWeight, now)
	if e.Duration > 0 {
		r.durations.Observe(e.Duration.Seconds())
	}

	switch e.Result {
	case ending.Commit:
		r.commits.Add(float64(e.Count))
	case ending.Rollback:
		r.rollbacks.Add(float64(e.Count))
	case ending.Fault:
		c := t.countFor(r, e.Cause)
		c.lastSeen, c.lastError = now, e.ErrorName
		c.total.Add(float64(e.Count))
		*c.lastMinute.at(now) += uint64(e.Count)
	}
	return isSample
}

// rowFor returns the row that counts a key, and creates it if necessary.
func (t *Table) rowFor(key Key) *row {
	if r := t.rows[key]; r != nil {
		return r
	}

	isFull := len(t.rows) >= maxNames
	switch {
	case key.Caller == Unknown:
	case isFull && t.rowsOf[key.Caller] == 0:
		key = Key{Other, Other}
	case key.Name == ending.Submitted:
	case isFull, t.rowsOf[key.Caller] >= maxNamesPerCaller:
		key.Name = Other
	}
	if r := t.rows[key]; r != nil {
		return r
	}

	r := &row{
		key:       key,
		commits:   t.metrics.ByName.WithLabelValues(key.Caller, key.Name, string(ending.Commit), "", ""),
		rollbacks: t.metrics.ByName.WithLabelValues(key.Caller, key.Name, string(ending.Rollback), "", ""),
		durations: t.metrics.DurationByName.WithLabelValues(key.Caller, key.Name),
		failing:   t.metrics.Failing.WithLabelValues(key.Caller, key.Name),
		causes:    map[Cause]*causeCount{},
	}
	t.rows[key] = r
	t.rowsOf[key.Caller]++
	return r
}

// countFor is like rowFor, for a cause in a row.
func (t *Table) countFor(r *row, cause Cause) *causeCount {
	if r.causes[cause] == nil && len(r.causes) >= maxDependencies {
		cause.Dependency = Other
	}
	if r.causes[cause] == nil {
		r.causes[cause] = &causeCount{total: t.metrics.ByName.WithLabelValues(r.key.Caller, r.key.Name, string(ending.Fault), cause.Kind, cause.Dependency)}
	}
	return r.causes[cause]
}

// ForgetIdle removes the names and causes that have been idle for idleAfter, with their series.
func (t *Table) ForgetIdle() {
	t.mu.Lock()
	defer t.mu.Unlock()

	now := t.now()
	for key, r := range t.rows {
		for cause, c := range r.causes {
			if now-c.lastSeen > idleAfter {
				t.metrics.ByName.DeleteLabelValues(key.Caller, key.Name, string(ending.Fault), cause.Kind, cause.Dependency)
				delete(r.causes, cause)
			}
		}
		if now-r.lastSeen <= idleAfter {
			continue
		}

		t.metrics.ByName.DeleteLabelValues(key.Caller, key.Name, string(ending.Commit), "", "")
		t.metrics.ByName.DeleteLabelValues(key.Caller, key.Name, string(ending.Rollback), "", "")
		t.metrics.DurationByName.DeleteLabelValues(key.Caller, key.Name)
		t.metrics.Failing.DeleteLabelValues(key.Caller, key.Name)
		delete(t.rows, key)
		if t.rowsOf[key.Caller]--; t.rowsOf[key.Caller] == 0 {
			delete(t.rowsOf, key.Caller)
		}
	}
}

// ResetRecent forgets everything but the totals. Call it when a leadership begins or ends, because a follower does not
// see how the transactions go on.
func (t *Table) ResetRecent() {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.leadSince = t.now()
	clear(t.outages)
	t.metrics.Outage.Reset()

	for _, r := range t.rows {
		r.lastResult = ""
		r.lastMinute = window[summary]{}
		r.streak = streak{}
		for _, c := range r.causes {
			c.lastMinute = window[uint64]{}
		}
		r.failing.Set(0)
	}
}

// Statistics summarizes the last minute, for every name of this leadership that has a row. A name is failing if its faults have gone on for longer than alertAfter.
func (t *Table) Statistics(alertAfter time.Duration) *pb.NameStatisticsResponse {
	t.mu.Lock()
	defer t.mu.Unlock()

	now := t.now()
	out := &pb.NameStatisticsResponse{Seconds: min(windowLength(now), now-t.leadSince).Seconds()}
	for _, r := range t.rows {
		if r.lastResult != "" {
			out.Names = append(out.Names, r.statistics(now, alertAfter))
		}
	}

	rank := func(s *pb.NameStatistics) int {
		if s.GetFailing() {
			return 0
		}
		return 1
	}
	total := func(s *pb.NameStatistics) uint64 { return s.GetCommits() + s.GetRollbacks() + s.GetFaults() }
	slices.SortFunc(out.Names, func(a, b *pb.NameStatistics) int {
		return cmp.Or(cmp.Compare(rank(a), rank(b)), cmp.Compare(total(b), total(a)), cmp.Compare(a.GetName(), b.GetName()), cmp.Compare(a.GetCaller(), b.GetCaller()))
	})
	return out
}

func (r *row) statistics(now clock, alertAfter time.Duration) *pb.NameStatistics {
	var sum summary
	for s := range r.lastMinute.all(now) {
		sum.merge(s)
	}
	out := &pb.NameStatistics{
		Caller: r.key.Caller, Name: r.key.Name, Commits: sum.commits, Rollbacks: sum.rollbacks, Faults: sum.faults,
		P50Seconds: sum.quantile(0.5), P99Seconds: sum.quantile(0.99), Failing: r.isFailing(now, alertAfter),
		LastEndedAt: timestamppb.New(time.Now().Add(r.lastSeen - now)), LastResult: string(r.lastResult),
	}
	out.Recovering = out.Failing && r.lastResult != ending.Fault && !exceeds(nameWeight, sum.faults, sum.commits+sum.rollbacks+sum.faults)

	// The order makes the choice among equally frequent causes stable.
	byText := func(a, b Cause) int {
		return cmp.Or(cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Dependency, b.Dependency))
	}
	var most uint64
	for _, cause := range slices.SortedFunc(maps.Keys(r.causes), byText) {
		var faults uint64
		for n := range r.causes[cause].lastMinute.all(now) {
			faults += *n
		}
		if faults > most {
			most = faults
			out.Cause, out.Dependency, out.ErrorName = cause.Kind, cause.Dependency, nil
			if name := r.causes[cause].lastError; name != "" {
				out.ErrorName = &name
			}
		}
	}
	return out
}
