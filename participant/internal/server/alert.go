package server

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/alerting"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Alert kinds, used as the gauge's label.
const (
	alertInDoubt     = "in_doubt"           // prepared longer than AlertAfter
	alertSettle      = "settle"             // decided, but failing to settle for longer than AlertAfter
	alertBlocked     = "blocked"            // a statement that waits for an overdue branch locks a table of the agent
	alertUnsupported = "unsupported_server" // the database refuses new branches because of its server's version or settings
	alertUnsafe      = "unsafe_database"    // a finding of the database check can break atomicity, and setup was not run with --accept for it
	alertLost        = "lost_decision"      // prepared, and the cluster does not know the decision; see lostCauses
	alertCertificate = "certificate"        // it expires soon, or its file cannot be reloaded
	alertNodes       = "nodes"              // a leader calls, but the participant has reached no node since its start
)

// alertTexts describe each kind and its remedy. The summary follows the participant's name.
var alertTexts = map[string]struct{ summary, action string }{
	alertInDoubt:     {" has prepared branches that are still waiting for a decision", "check that the cluster has a leader that this participant can reach, and no alert lost_commits for it"},
	alertSettle:      {" cannot settle branches that are decided", "fix the cause; the decision is retried until it succeeds"},
	alertBlocked:     {" is blocked by a statement that waits for a prepared branch", "cancel the statement as the database's administrator, and repeat it when the branch is settled; do not settle the branch by hand"},
	alertUnsupported: {" refuses new branches, because its database server is unsupported", "correct the server as 'concordat doctor' advises; transactions then resume automatically, and prepared branches are still settled in the meantime"},
	alertUnsafe:      {" has a database in which transactions can silently lose their atomicity", "run 'concordat database check' with an administrator's DSN, and correct or accept what it finds; transactions continue in the meantime"},
	alertLost:        {" has prepared branches whose decision the cluster does not know", settleByHand},
	alertNodes:       {" reaches none of its --nodes, and refuses all transactions", "restart it with the addresses from 'concordat cluster status' in --nodes, or let it reach them"},
	alertCertificate: {" needs new credentials", auth.Remedy},
}

const settleByHand = "they stay prepared, and may have committed at other participants: list them all with 'concordat participants prepared NAME --needs-operator', " +
	"find out with 'concordat tx explain ID' how each was decided, and run 'concordat tx resolve ID' with --commit or --abort"

// A condition is what starts an alert.
type condition struct {
	kind    string
	message string // for the log
	cause   string // only for alertLost: a key of lostCauses
}

// The conditions of branches.
var (
	noDecision   = condition{kind: alertInDoubt, message: "a prepared branch has received no decision: check that the cluster has a leader that this process can reach"}
	cannotSettle = condition{kind: alertSettle, message: "a decided branch cannot be settled and is being retried: fix the cause of the error"}

	lostGeneration = lostDecision("generation")
	lostForgotten  = lostDecision("forgotten")
	lostMismatch   = lostDecision("mismatch")
)

// lostCauses says why the cluster may not know the decision of a branch. The remedy is the same, so they share an alert.
var lostCauses = map[string]string{
	"generation": "the cluster was restored or recovered after the prepare",
	"forgotten":  "the cluster has no record of the transaction",
	"mismatch":   "the cluster's record has different content, as when a participant was renamed or runs on the data of another",
}

func lostDecision(cause string) condition {
	return condition{kind: alertLost, cause: cause, message: "a branch stays prepared until an operator settles it: " + lostCauses[cause]}
}

// branchAlerts are the kinds that resolve when the branch is settled.
var branchAlerts = []string{alertInDoubt, alertLost}

// alerts tracks the conditions that need an operator. It logs their start and end per transaction. The webhook
// and Describe get one aggregated alert per kind.
type alerts struct {
	name  string
	log   hclog.Logger
	gauge *prometheus.GaugeVec
	doubt *inDoubtSet

	mu     sync.Mutex                           // guards active
	active map[string]map[string]*alertedBranch // by kind and transaction
}

type alertedBranch struct {
	ref    resource.Ref // zero if the alert is about no branch; see alertRef for an application branch
	cause  string       // of its condition
	since  time.Time
	failed uint64
	err    string // from the latest call
}

// alertRef returns the Ref under which an application branch has its alerts. An id may have several such branches, so
// its ID is the branch's name.
func alertRef(b receipt.Branch) resource.Ref { return resource.Ref{ID: b.Name} }

// transactionOf returns the id of an alert's transaction, and the fields that name the branch in the log.
func transactionOf(ref resource.Ref) (id string, fields []any) {
	if id, _, application := strings.Cut(ref.ID, ":"); application {
		return id, []any{"txn", id, "branch", ref.ID}
	}
	return ref.ID, []any{"txn", ref.ID, "attempt", ref.Attempt}
}

// maxErrorText limits the error quoted in an alert, in bytes.
const maxErrorText = 500

func newAlerts(name string, log hclog.Logger, m *metrics, doubt *inDoubtSet) *alerts {
	a := &alerts{name: name, log: log, gauge: m.alerts, doubt: doubt, active: map[string]map[string]*alertedBranch{}}
	for kind := range alertTexts {
		a.gauge.WithLabelValues(kind).Set(0)
		a.active[kind] = map[string]*alertedBranch{}
	}
	return a
}

// raise starts an alert, unless it is already active with the same cause.
func (a *alerts) raise(c condition, ref resource.Ref, args ...any) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.raiseLocked(c, ref, args...)
}

// raiseIfPrepared raises one of the branchAlerts, but only if the branch is still in the in-doubt set. Otherwise
// nothing would resolve the alert.
func (a *alerts) raiseIfPrepared(c condition, ref resource.Ref, args ...any) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if len(a.doubt.list(ref.ID, "")) > 0 {
		a.raiseLocked(c, ref, args...)
	}
}

func (a *alerts) raiseLocked(c condition, ref resource.Ref, args ...any) {
	switch b := a.active[c.kind][ref.ID]; {
	case b == nil:
		a.active[c.kind][ref.ID] = &alertedBranch{ref: ref, cause: c.cause, since: time.Now()}
		a.gauge.WithLabelValues(c.kind).Inc()
	case b.cause == c.cause:
		return
	default:
		b.cause = c.cause
	}

	named := []any{"alert", c.kind}
	if c.cause != "" {
		named = append(named, "cause", c.cause)
	}
	_, fields := transactionOf(ref)
	a.log.Error(c.message, slices.Concat(named, fields, args)...)
}

// recordFailures sets the number of failed calls and the latest error of an active alert.
func (a *alerts) recordFailures(kind string, ref resource.Ref, calls uint64, err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if b := a.active[kind][ref.ID]; b != nil {
		b.failed = calls
		b.err = fsm.Truncate(err.Error(), maxErrorText)
	}
}

// resolve ends the active alerts of the given kinds for ref.
func (a *alerts) resolve(ref resource.Ref, kinds ...string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, kind := range kinds {
		if a.active[kind][ref.ID] != nil {
			delete(a.active[kind], ref.ID)
			a.gauge.WithLabelValues(kind).Dec()
			_, fields := transactionOf(ref)
			a.log.Info("the alert is resolved", append([]any{"alert", kind}, fields...)...)
		}
	}
}

// watchCredentials keeps alertCertificate active while c has a problem, until ctx ends.
func (a *alerts) watchCredentials(ctx context.Context, c *auth.Credentials) {
	for c != nil && retry.Sleep(ctx, time.Second) == nil {
		if err := c.Problem(); err != nil {
			a.raise(condition{kind: alertCertificate, message: "the participant needs new credentials"}, resource.Ref{}, "error", err)
			a.recordFailures(alertCertificate, resource.Ref{}, 0, err)
		} else {
			a.resolve(resource.Ref{}, alertCertificate)
		}
	}
}

// list returns one alert for each kind that is active.
func (a *alerts) list() (list []*pb.Alert) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for kind, text := range alertTexts {
		if len(a.active[kind]) == 0 {
			continue
		}
		branches := slices.SortedFunc(maps.Values(a.active[kind]), func(x, y *alertedBranch) int {
			return cmp.Or(x.ref.Attempt.Compare(y.ref.Attempt), strings.Compare(x.ref.ID, y.ref.ID))
		})
		alert := &pb.Alert{
			Name: kind, Severity: alerting.Severity(kind), Source: "participant/" + a.name, Participant: a.name, Count: uint64(len(branches)),
			Summary: "participant " + a.name + text.summary + describeCauses(branches), Action: strings.ReplaceAll(text.action, "NAME", a.name),
		}
		if err := branches[0].err; err != "" {
			alert.Summary += ": " + err
		}
		if kind == alertInDoubt {
			for b := range a.doubt.all {
				if a.active[kind][b.ref.ID] != nil {
					alert.Retries += b.inquiries
				}
			}
		}
		for _, b := range branches {
			alert.Retries += b.failed
			if id, _ := transactionOf(b.ref); len(alert.Transactions) < alerting.MaxTransactions && id != "" && !slices.Contains(alert.Transactions, id) {
				alert.Transactions = append(alert.Transactions, id)
			}
		}
		alert.StartsAt = timestamppb.New(slices.MinFunc(branches, func(x, y *alertedBranch) int { return x.since.Compare(y.since) }).since)
		list = append(list, alert)
	}
	return list
}

// describeCauses returns the end of an alert's summary: each cause that the branches have, or "" if they have none.
func describeCauses(branches []*alertedBranch) (text string) {
	for _, cause := range slices.Sorted(maps.Keys(lostCauses)) {
		if slices.ContainsFunc(branches, func(b *alertedBranch) bool { return b.cause == cause }) {
			text += "; cause " + cause + ": " + lostCauses[cause]
		}
	}
	return text
}
