package byname

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/internal/ending"
	"github.com/concordat-tx/concordat/node/internal/coordinator/alert"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// If every interactive transaction fails before its Submit, the log shows nothing, and the cluster looks idle. So the
// alerts follow the callers' reports.
//
// A compromised caller can forge reports. The table therefore keeps a separate streak and alert for each source, so that one
// caller's reports can neither raise nor clear the alert of another.

// maxAlertNames limits the names in the alert failing_transactions.
const maxAlertNames = 5

// source is who can have an outage: a caller or, for abandoned runs, the participant whose agent has found them.
// Only an operator can create identities and participants, so the number of sources is bounded.
type source struct{ caller, participant string }

// outage is the streak of a source.
type outage struct {
	streak
	lastSeen clock
}

// addToOutages counts an ending for its sources.
func (t *Table) addToOutages(e Ending, now clock) {
	add := func(src source) {
		if isOwn := src.caller == e.Caller; isOwn && t.outages[src] == nil {
			t.outages[src] = &outage{}
		}
		if o := t.outages[src]; o != nil {
			o.lastSeen = now
			o.add(e, callerWeight, now)
		}
	}

	if e.Caller == Unknown {
		add(source{Unknown, e.Cause.Dependency})
		return
	}

	add(source{caller: e.Caller})
	if e.Result != ending.Fault {
		for _, participant := range e.Participants {
			add(source{Unknown, participant})
		}
	}
}

// Alerts returns an outage for each source that has one, and one alert for all failing names. It updates their gauges.
func (t *Table) Alerts(after time.Duration) []*pb.Alert {
	t.mu.Lock()
	defer t.mu.Unlock()

	now := t.now()
	return append(t.outageAlerts(now, after), t.nameAlerts(now, after)...)
}

func (t *Table) outageAlerts(now clock, after time.Duration) (alerts []*pb.Alert) {
	for src, o := range t.outages {
		switch {
		case now-o.lastSeen > idleAfter:
			t.metrics.Outage.DeleteLabelValues(src.caller, src.participant)
			delete(t.outages, src)
		case o.isAlerting(now, after):
			t.metrics.Outage.WithLabelValues(src.caller, src.participant).Set(1)
			alerts = append(alerts, outageAlert(src, &o.streak))
		default:
			t.metrics.Outage.WithLabelValues(src.caller, src.participant).Set(0)
		}
	}
	return alerts
}

// outageAlert has its details after a colon, because not every role may see them.
func outageAlert(src source, s *streak) *pb.Alert {
	summary := "most transactions of " + src.caller + " fail: "
	action := "run 'concordat tx stats' for the names and causes, and 'concordat tx list --failed' for examples"
	if src.caller == Unknown {
		summary = "callers abandon most of their transactions at " + src.participant + ": "
		action = "look for callers that crash or hang; 'concordat tx list --failed' has the ids"
	}

	a := alert.New(alert.Outage, src.participant, summary+s.describe(), action)
	a.Caller = src.caller
	a.Count = s.faults
	return a
}

// isFailing leaves out abandoned runs, whose row has no commits to be compared with.
func (r *row) isFailing(now clock, after time.Duration) bool {
	return r.streak.isAlerting(now, after) && r.key.Caller != Unknown
}

// nameAlerts returns one alert for all failing names, or none.
func (t *Table) nameAlerts(now clock, after time.Duration) []*pb.Alert {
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
		descriptions = append(descriptions, fmt.Sprintf("%s of %s has %s", quote(r.key.Name), r.key.Caller, r.streak.describe()))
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

// describe quotes the text that a caller controls.
func (s *streak) describe() string {
	dependency := s.lastCause.Dependency
	if dependency != "" {
		dependency = quote(dependency)
	}
	return fmt.Sprintf("%d faults in %d transactions, most recently %s", s.faults, s.total, ending.Ending{Cause: s.lastCause.Kind, Dependency: dependency, ErrorName: s.lastError})
}

// quote leaves a name as it was typed, so that a search finds it. The name has no control characters. It cannot end its
// own quotation, because the delimiter is longer than any run of quotes in it.
func quote(name string) string {
	delimiter := `"`
	for strings.Contains(name, delimiter) {
		delimiter += `"`
	}
	return delimiter + name + delimiter
}
