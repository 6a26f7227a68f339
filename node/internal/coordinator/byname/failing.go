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
	// fault end the streak, however long it was.
	failingScore, maxScore = 10 * faultWeight, 20 * faultWeight
	// silence is the time without a fault that ends a streak, as when the application was stopped.
	silence = 5 * time.Minute
	// maxAlertNames limits the names in the alert.
	maxAlertNames = 5
)

// streak is a period in which a name's score has stayed above 0. The zero streak has not begun.
type streak struct {
	score         int64
	faults, total uint64
	lastFault     clock
	lastCause     Cause

	isHigh    bool // the score has reached failingScore
	highSince clock
}

func (s *streak) add(e Ending, now clock) {
	if now-s.lastFault > silence {
		*s = streak{}
	}

	s.total += uint64(e.Count)
	if e.Result != Fault {
		if s.score -= int64(e.Count); s.score <= 0 {
			*s = streak{}
		}
		return
	}

	s.faults += uint64(e.Count)
	s.lastFault, s.lastCause = now, e.Cause
	s.score = min(s.score+faultWeight*int64(e.Count), maxScore)
	if !s.isHigh && s.score >= failingScore {
		s.isHigh, s.highSince = true, now
	}
}

// isFailing reports whether the faults have gone on for longer than after. A single burst, as during the restart of a
// database, therefore does not count. Neither do abandoned runs, which have no commits to be compared with.
func (r *row) isFailing(now clock, after time.Duration) bool {
	s := &r.streak
	return s.isHigh && s.lastFault-s.highSince > after && now-s.lastFault <= silence && r.key.Caller != Unknown
}

// Alerts returns one alert for all failing names, or none. It names those that have been failing longest, and sets the
// gauge of each name accordingly.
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
	slices.SortFunc(failing, func(a, b *row) int {
		return cmp.Or(cmp.Compare(a.streak.highSince, b.streak.highSince), cmp.Compare(a.key.Name, b.key.Name), cmp.Compare(a.key.Caller, b.key.Caller))
	})
	named := failing[:min(len(failing), maxAlertNames)]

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

// describeStreak quotes the texts that the caller controls.
func (r *row) describeStreak() string {
	s := &r.streak
	text := fmt.Sprintf("%q of %s has %d faults in %d transactions, most recently %s", r.key.Name, r.key.Caller, s.faults, s.total, s.lastCause.Kind)
	if s.lastCause.Dependency != "" {
		text += fmt.Sprintf(" at %q", s.lastCause.Dependency)
	}
	return text
}
