package byname

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/node/internal/coordinator/alert"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// A name is failing when more than a tenth of its transactions keep ending in faults. A CUSUM detects that (E. S. Page,
// "Continuous Inspection Schemes", 1954): each fault adds 9 to a score, and any other result subtracts 1. Unlike a share
// over a time window, it works for a few transactions a minute as well as for thousands a second.

const (
	faultWeight = 9
	// The score must reach that of ten faults. It stops growing at maxScore, so that this many transactions without a
	// fault bring it back to 0, however long the streak was.
	failingScore, maxScore = 10 * faultWeight, 20 * faultWeight
	// calm is how long a streak outlasts a high score. Faults often come in clusters, as from a service in a crash loop,
	// and a busy name clears its score between them.
	calm = time.Minute
	// silence is the time without a fault that ends a streak, as when the application was stopped.
	silence = 5 * time.Minute
	// maxAlertNames limits the names in the alert.
	maxAlertNames = 5
)

// streak is a period in which a name has kept failing. The zero streak has not begun.
type streak struct {
	score         int64
	faults, total uint64
	lastFault     clock
	lastCause     Cause

	// isHigh means that the score has reached failingScore, first at highSince and most recently at lastHigh.
	isHigh              bool
	highSince, lastHigh clock
}

func (s *streak) add(e Ending, now clock) {
	if now-s.lastFault > silence {
		*s = streak{}
	}

	s.total += uint64(e.Count)
	if e.Result != Fault {
		s.score = max(s.score-int64(e.Count), 0)
		mayRecur := s.isHigh && now-s.lastHigh <= calm && (faultWeight+1)*s.faults > s.total
		if s.score == 0 && !mayRecur {
			*s = streak{}
		}
		return
	}

	s.faults += uint64(e.Count)
	s.lastFault, s.lastCause = now, e.Cause
	s.score = min(s.score+faultWeight*int64(e.Count), maxScore)
	if s.score < failingScore {
		return
	}
	if !s.isHigh {
		s.isHigh, s.highSince = true, now
	}
	s.lastHigh = now
}

// isFailing reports whether the faults have gone on for longer than after. A single burst, as during the restart of a
// database, therefore does not count. Neither do abandoned runs, which have no commits to be compared with.
func (r *row) isFailing(now clock, after time.Duration) bool {
	s := &r.streak
	return s.isHigh && s.lastHigh-s.highSince > after && now-s.lastFault <= silence && r.key.Caller != Unknown
}

// Alerts returns one alert for all failing names, or none. It sets the gauge of those that it names.
func (t *Table) Alerts(after time.Duration) []*pb.Alert {
	t.mu.Lock()
	defer t.mu.Unlock()

	now := t.now()
	var failing []*row
	for _, r := range t.rows {
		if r.isFailing(now, after) {
			failing = append(failing, r)
		}
	}
	named := chooseNamed(failing)

	for _, r := range t.rows {
		if slices.Contains(named, r) {
			r.failing.Set(1)
		} else {
			r.failing.Set(0)
		}
	}
	if len(failing) == 0 {
		return nil
	}

	var descriptions []string
	for _, r := range named {
		descriptions = append(descriptions, r.describeStreak())
	}
	if more := len(failing) - len(named); more > 0 {
		descriptions = append(descriptions, fmt.Sprintf("and %d more", more))
	}
	a := alert.New(alert.FailingTransactions, "", "transactions keep failing: "+strings.Join(descriptions, "; "),
		"run 'concordat tx stats' for the causes, and 'concordat tx list --failed --name NAME' for examples")
	a.Count = uint64(len(failing))
	return []*pb.Alert{a}
}

// chooseNamed returns the rows that the alert names: those that have been failing longest, with the callers taking turns.
// A caller with many failing names therefore cannot hide another's.
func chooseNamed(failing []*row) []*row {
	slices.SortFunc(failing, func(a, b *row) int {
		return cmp.Or(cmp.Compare(a.streak.highSince, b.streak.highSince), cmp.Compare(a.key.Name, b.key.Name), cmp.Compare(a.key.Caller, b.key.Caller))
	})

	turn, rowsOf := map[*row]int{}, map[string]int{}
	for _, r := range failing {
		turn[r] = rowsOf[r.key.Caller]
		rowsOf[r.key.Caller]++
	}
	slices.SortStableFunc(failing, func(a, b *row) int { return cmp.Compare(turn[a], turn[b]) })
	return failing[:min(len(failing), maxAlertNames)]
}

// describeStreak quotes the texts that the caller controls.
func (r *row) describeStreak() string {
	s := &r.streak
	text := fmt.Sprintf("%q of %s has %d faults in %d transactions, most recently %s", r.key.Name, r.key.Caller, s.faults, s.total, s.lastCause.Kind)
	if s.lastCause.Dependency != "" {
		text += fmt.Sprintf(" at %q", s.lastCause.Dependency)
	}
	return text
}
