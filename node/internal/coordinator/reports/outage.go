package reports

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/node/internal/coordinator/alert"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// If every interactive transaction fails before its Submit, the log shows nothing, and the cluster looks idle. So the
// leader compares the faults in the reports with the commits, and raises an alert when faults outnumber commits. It
// tracks the difference between the two counts. A failure rate over a time window would reveal an outage late, because
// failing transactions are often slow.
//
// A caller can forge reports. So each source has its own count, which nobody else's reports can change, and the alert
// names the source. A source is a caller or, for abandoned runs, the participant whose agent has found them.

const (
	// An outage begins when the faults of a source lead its commits by outageLead. The lead stops growing at maxLead, so
	// that this many commits end an outage however long it was.
	outageLead, maxLead = 10, 20
	// outageSilence ends an outage whose source has neither faults nor commits, as when it was stopped.
	outageSilence = 5 * time.Minute
	// maxNamedSources limits the length of the alert's summary.
	maxNamedSources = 5
)

func sourceOfParticipant(name string) string { return auth.Participant.Named(name).String() }

// outages tracks the sources that have had more faults than commits lately. It is safe for concurrent use.
type outages struct {
	mu      sync.Mutex         // guards streaks
	streaks map[string]*streak // by source; only an operator can create identities, so their number is bounded
}

// streak is a period in which the faults of one source have always been ahead of its commits.
type streak struct {
	lead            int  // of the faults, 1 to maxLead
	isOutage        bool // lead has reached outageLead
	faults, commits uint64
	began           time.Time
	latest          *reported // the latest fault
}

// rolledBack counts r against its source, if it is a fault.
func (o *outages) rolledBack(source string, r *reported) {
	if !isFault(r.report.GetFailure()) {
		return
	}

	o.mu.Lock()
	defer o.mu.Unlock()
	if o.streaks == nil {
		o.streaks = map[string]*streak{}
	}
	s := o.streaks[source]
	if s == nil {
		s = &streak{began: r.endedAt}
		o.streaks[source] = s
	}

	s.faults++
	s.latest = r
	s.lead = min(s.lead+1, maxLead)
	s.isOutage = s.isOutage || s.lead >= outageLead
}

// committed counts a transaction that the log has committed, for its caller and its participants.
func (o *outages) committed(r *reported) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if len(o.streaks) == 0 {
		return
	}

	sources := []string{r.caller}
	for _, name := range r.participants {
		sources = append(sources, sourceOfParticipant(name))
	}
	for _, source := range sources {
		if s := o.streaks[source]; s != nil {
			s.commits++
			s.lead = s.lead - 1
			if s.lead == 0 {
				delete(o.streaks, source)
			}
		}
	}
}

// Alerts returns the alerts for outages and for failing names, if they are firing.
func (s *Store) Alerts() []*pb.Alert {
	return append(s.outages.alerts(s.AlertAfter), s.ByName.Alerts(s.AlertAfter)...)
}

// alerts returns one alert for all sources whose faults have gone on for longer than after, or none. A single burst,
// as during the restart of a database, therefore raises no alert.
func (o *outages) alerts(after time.Duration) []*pb.Alert {
	o.mu.Lock()
	defer o.mu.Unlock()
	maps.DeleteFunc(o.streaks, func(_ string, s *streak) bool { return time.Since(s.latest.endedAt) > outageSilence })

	a := alert.New(alert.Outage, "", "", "")
	var descriptions []string
	for _, source := range slices.Sorted(maps.Keys(o.streaks)) {
		s := o.streaks[source]
		if !s.isOutage || s.latest.endedAt.Sub(s.began) <= after {
			continue
		}

		a.Count += s.faults
		descriptions = append(descriptions, s.describe(source))
	}
	if len(descriptions) == 0 {
		return nil
	}

	if more := len(descriptions) - maxNamedSources; more > 0 {
		descriptions = append(descriptions[:maxNamedSources], fmt.Sprintf("and %d more", more))
	}
	a.Summary = "interactive transactions fail before their commit: " + strings.Join(descriptions, "; ")
	a.Action = "run 'concordat tx list --failed' and 'concordat doctor'; the application's own errors have the details"
	return []*pb.Alert{a}
}

// describe summarizes the streak without including any text that the source controls.
func (s *streak) describe(source string) string {
	latest := s.latest.report.GetFailure().String()
	if participant := s.latest.report.GetParticipant(); participant != "" {
		latest += " at " + participant
	}
	return fmt.Sprintf("%s reports %d faults, against %d commits, most recently %s", source, s.faults, s.commits, latest)
}
