package coordinator

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/alerting"
	"github.com/concordat-tx/concordat/rpc/limit"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// The names of the alerts that a leader evaluates.
const (
	alertUndelivered = "undelivered"       // a participant has not applied decisions for longer than AlertAfter
	alertPreparing   = "preparing"         // a transaction is undecided for longer than AlertAfter
	alertOperator    = "needs_operator"    // heuristic or given-up branches are not acknowledged
	alertEndpoint    = "stale_endpoint"    // another process has answered at an endpoint for longer than AlertAfter
	alertLost        = "lost_decision"     // the decision of a transaction may have been lost with the history (ADR 0028)
	alertHistory     = "history_lost"      // a participant has recorded more than the log has, and no operator has acknowledged it
	alertQuarantined = "quarantined"       // a participant has claimed that a second time
	alertSplit       = "split"             // a marker contradicts the log, and no operator has acknowledged it
	alertLostCommits = "lost_commits"      // a database has lost commits, or the cluster cannot tell (F6)
	alertAmbiguous   = "ambiguous_primary" // an operator must choose the server of a database (F3)
	alertOutage      = "outage"            // most interactive transactions of a caller fail before their commit
)

// Severities has the severity of each of a leader's alerts.
var Severities = map[string]pb.Alert_Severity{
	alertUndelivered: pb.Alert_WARNING, alertPreparing: pb.Alert_WARNING, alertEndpoint: pb.Alert_WARNING,
	alertOperator: pb.Alert_CRITICAL, alertLost: pb.Alert_CRITICAL, alertHistory: pb.Alert_CRITICAL, alertQuarantined: pb.Alert_CRITICAL,
	alertSplit: pb.Alert_CRITICAL, alertOutage: pb.Alert_CRITICAL, alertLostCommits: pb.Alert_CRITICAL, alertAmbiguous: pb.Alert_CRITICAL,
}

// alertKey identifies an alert of one source.
type alertKey struct{ name, participant string }

// AlertSet holds the alerts of one source: the cluster, as its leader sees it, or a node.
type AlertSet struct {
	Log hclog.Logger

	mu     sync.Mutex // guards firing
	firing map[alertKey]*pb.Alert
}

// Replace sets the firing alerts, and logs each alert that starts or resolves.
func (s *AlertSet) Replace(alerts []*pb.Alert) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := make(map[alertKey]*pb.Alert, len(alerts))
	for _, a := range alerts {
		key := alertKey{a.GetName(), a.GetParticipant()}
		now[key] = a
		if old := s.firing[key]; old != nil {
			a.StartsAt = old.GetStartsAt()
			continue
		}
		a.StartsAt = timestamppb.Now()
		s.Log.Error("ALERT "+a.GetSummary()+": "+a.GetAction(), "alert", key.name, "subject", key.participant,
			"transactions", strings.Join(a.GetTransactions(), " "))
	}
	for key, old := range s.firing {
		if now[key] == nil {
			s.Log.Info("RESOLVED", "alert", key.name, "subject", key.participant, "since", old.GetStartsAt().AsTime())
		}
	}
	s.firing = now
}

// List returns the firing alerts.
func (s *AlertSet) List() []*pb.Alert {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Values(s.firing))
}

func (s *AlertSet) fires(name string) bool {
	return slices.ContainsFunc(s.List(), func(a *pb.Alert) bool { return a.GetName() == name })
}

// condition collects the transactions that cause one alert.
type condition struct {
	count     uint64
	oldest    []*fsm.Txn // at most alerting.MaxTransactions, oldest first
	failed    uint64     // number of failed calls
	lastError error
	last      *fsm.Txn // added last
}

// with returns the condition with one more transaction, whose branch b causes it.
func (c condition) with(rec *fsm.Txn, b twophase.Branch) condition {
	c.failed, c.lastError = c.failed+uint64(b.Failed), cmp.Or(b.Err, c.lastError)
	if c.last == rec { // another application branch of the same transaction
		return c
	}
	i, _ := slices.BinarySearchFunc(c.oldest, rec, func(x, y *fsm.Txn) int { return x.Attempt.Compare(y.Attempt) })
	oldest := slices.Insert(c.oldest, i, rec)
	c.count, c.oldest, c.last = c.count+1, oldest[:min(len(oldest), alerting.MaxTransactions)], rec
	return c
}

// evaluateAlerts returns an alert for each participant that blocks transactions for longer than AlertAfter (P11),
// and for everything that needs an operator.
func (l *Leadership) evaluateAlerts() (alerts []*pb.Alert) {
	found := map[alertKey]condition{}
	add := func(name, participant string, rec *fsm.Txn, b twophase.Branch) {
		key := alertKey{name, participant}
		found[key] = found[key].with(rec, b)
	}
	for _, t := range l.all() {
		rec, _, _ := t.state()
		if l.decisionLost(rec) {
			add(alertLost, "", rec, twophase.Branch{})
			continue
		}
		if rec == nil || rec.State.Finished() || t.totalAge() <= l.Config.AlertAfter {
			continue
		}
		missing := false
		for i, b := range t.progress() {
			switch {
			case t.backlog && b.Calls == 0: // it has no driver yet, and a batch may have delivered this branch
			case rec.Owes(i):
				add(alertUndelivered, rec.Branches[i].Participant, rec, b)
			case rec.State == fsm.Preparing && b.Answer.Vote == fsm.VoteNone:
				missing = true
				if b.Unanswered() { // otherwise it waits for another branch's vote, or for a lock holder
					add(alertPreparing, rec.Branches[i].Participant, rec, b)
				}
			}
		}
		if rec.State == fsm.Preparing && !missing { // all votes are in, but the decision is not logged
			add(alertPreparing, "", rec, twophase.Branch{})
		}
	}
	unacknowledged := map[string]*limit.Quota{} // by participant
	l.Replica.View(func(m *fsm.Machine) {
		for _, id := range m.NeedsOperator() {
			rec := m.Txn(id)
			for _, b := range rec.Branches {
				if !b.Settled.NeedsOperator() {
					continue
				}
				add(alertOperator, b.Participant, rec, twophase.Branch{})
				if unacknowledged[b.Participant] == nil {
					unacknowledged[b.Participant] = &limit.Quota{Capacity: l.Config.Limits.InFlight, Of: "heuristic or given-up branches (--max-in-flight)"}
				}
				unacknowledged[b.Participant].Add(rec.Submitter, 1)
			}
		}
	})
	for key, c := range found {
		alerts = append(alerts, l.alertOf(key, c))
	}
	for _, p := range read(l, (*fsm.Machine).Participants) {
		alerts = append(alerts, claimAlerts(p)...)
		if len(p.Splits) > 0 {
			alerts = append(alerts, splitAlert(p))
		}
		if a := read(l, func(m *fsm.Machine) *pb.Alert { return lossAlert(m, p.Name) }); a != nil {
			alerts = append(alerts, a)
		}
		if callable(p) { // its history_lost replaces that of a claim
			c := l.client(p.Name)
			c.unacknowledged.Store(unacknowledged[p.Name])
			alerts = append(alerts, c.alerts()...)
		}
	}
	return append(alerts, l.outages.alerts(l.Config.AlertAfter)...)
}

func newAlert(name, participant, summary, action string) *pb.Alert {
	return &pb.Alert{Name: name, Severity: Severities[name], Source: "cluster", Participant: participant, Summary: summary, Action: action}
}

// alerts returns the alerts that follow from the participant's probes. Their source is the cluster, so they contain
// the participant's words only as a quotation.
func (p *participantClient) alerts() (alerts []*pb.Alert) {
	if a := p.watch.ambiguity.Load(); a != nil {
		alerts = append(alerts, proto.CloneOf(a))
	}
	if reported := p.lostBranches.Load(); reported != nil {
		a := newAlert(alertLost, p.name, "participant "+p.name+" reports prepared branches whose decision is not in the log",
			"list them with 'concordat participants census "+p.name+" --needs-operator'; for each, "+decideByHand("ID"))
		a.Count, a.Transactions = reported.GetCount(), reported.GetTransactions()
		alerts = append(alerts, a)
	}
	for _, e := range p.snapshot() {
		if superseded, ok := errors.AsType[supersededError](e.problem); ok {
			return append(alerts, newAlert(alertHistory, p.name, "participant "+p.name+" "+superseded.Error(), superseded.advice()))
		}
		if wrongEndpoint(e.problem) && time.Since(e.since) > p.l.Config.AlertAfter {
			return append(alerts, newAlert(alertEndpoint, p.name,
				fmt.Sprintf("endpoint %s of participant %s is skipped: %.200q", e.address, p.name, rpc.FromError(e.problem).Message),
				"if the participant has moved, replace its endpoints with 'concordat participants add "+p.name+" --endpoint HOST:PORT'"))
		}
	}
	return alerts
}

func (c condition) alert(key alertKey, after string) *pb.Alert {
	a := newAlert(key.name, key.participant, "", "")
	a.Count, a.Retries = c.count, c.failed
	for _, rec := range c.oldest {
		a.Transactions = append(a.Transactions, rec.ID)
	}
	switch {
	case key.name == alertUndelivered:
		a.Summary = "participant " + key.participant + " has not applied decisions for over " + after
		a.Action = "start it, or fix the error that it returns: delivery is retried until it applies the decisions; " +
			"or give them up with 'concordat participants remove " + key.participant + " --give-up'"
	case key.name == alertOperator:
		a.Summary = "participant " + key.participant + " has branches that were committed or rolled back by hand, lost, or given up"
		a.Action = "compare its data with the other participants' data, repair any difference, then run 'concordat tx resolve " +
			a.Transactions[0] + " --acknowledge'"
	case key.name == alertLost:
		a.Summary = "the cluster does not know the decisions of transactions; cause undecided: the restored log has none, but the lost history may have had them"
		a.Action = "for each, " + decideByHand("ID")
	case key.participant == "":
		a.Summary = "transactions could not be decided for over " + after + " although every vote is in"
		a.Action = "check that the nodes can reach each other and have free disk space"
	default:
		a.Summary = "participant " + key.participant + " has not voted for over " + after
		a.Action = "check why it does not respond; abort undecided transactions with 'concordat tx abort'"
	}
	if c.lastError != nil {
		a.Summary += fmt.Sprintf("; the last call failed: %.200q", rpc.FromError(c.lastError).Message)
	}
	return a
}

// alertOf returns the alert of a condition. The usual advice would be harmful while a database waits for an operator.
func (l *Leadership) alertOf(key alertKey, c condition) *pb.Alert {
	a := c.alert(key, l.Config.AlertAfter.String())
	if key.name == alertUndelivered && read(l, func(m *fsm.Machine) bool { return m.AwaitsAcceptance(key.participant) }) {
		a.Action = "see its alert lost_commits; the decisions are delivered when a server of its database is admitted"
	}
	return a
}
