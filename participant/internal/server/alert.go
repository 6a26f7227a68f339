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
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/alerting"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/receipt"
	"github.com/concordat-tx/concordat/rpc/retry"
)

// Alert kinds, used as the gauge's label.
const (
	alertInDoubt     = "in_doubt"    // prepared longer than AlertAfter
	alertSettle      = "settle"      // decided, but failing to settle for longer than AlertAfter
	alertForgotten   = "forgotten"   // prepared, and the cluster has forgotten the transaction
	alertMismatch    = "mismatch"    // prepared, and the cluster has a different digest
	alertGeneration  = "generation"  // prepared under an older generation of the cluster
	alertCertificate = "certificate" // it expires soon, or its file cannot be reloaded
	alertNodes       = "nodes"       // a leader calls, but the participant has reached no node since its start
)

// alertTexts describe each kind and its remedy. The summary follows the participant's name.
var alertTexts = map[string]struct{ summary, action string }{
	alertInDoubt:     {" has prepared branches and gets no decision", "check that the cluster has a leader that this participant can reach, and no alert lost_commits for it"},
	alertSettle:      {" cannot settle branches that are decided", "fix the cause; the decision is retried until it succeeds"},
	alertForgotten:   {" has prepared branches of transactions that the cluster has forgotten", settleByHand},
	alertMismatch:    {" has prepared branches whose content differs from the cluster's record", settleByHand},
	alertGeneration:  {" has prepared branches of an older generation of the cluster", settleByHand},
	alertNodes:       {" reaches none of its --nodes, and refuses all transactions", "restart it with the addresses from 'concordat cluster members' in --nodes, or let it reach them"},
	alertCertificate: {" needs new credentials", auth.Remedy},
}

const settleByHand = "they stay prepared, and may have committed at other participants: list them all with 'concordat participants census NAME --needs-operator', " +
	"find out how each was decided, and run 'concordat tx resolve ID' with --commit or --abort"

// Log messages of the alerts that both submitted branches and application branches have.
const (
	logInDoubt    = "a prepared branch has received no decision: check that the cluster has a leader that this process can reach"
	logSettle     = "a decided branch cannot be settled and is being retried: fix the cause of the error"
	logGeneration = "a prepared branch belongs to an older generation of the cluster: it stays prepared until an operator settles it"
)

// branchAlerts are the kinds that resolve when the branch is settled.
var branchAlerts = []string{alertInDoubt, alertForgotten, alertMismatch, alertGeneration}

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
	ref    resource.Ref // zero for alertNodes and alertCertificate; see alertRef for an application branch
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
const maxErrorText = 300

func newAlerts(name string, log hclog.Logger, m *metrics, doubt *inDoubtSet) *alerts {
	a := &alerts{name: name, log: log, gauge: m.alerts, doubt: doubt, active: map[string]map[string]*alertedBranch{}}
	for kind := range alertTexts {
		a.gauge.WithLabelValues(kind).Set(0)
		a.active[kind] = map[string]*alertedBranch{}
	}
	return a
}

// raise starts an alert, unless it is already active.
func (a *alerts) raise(kind string, ref resource.Ref, message string, args ...any) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.raiseLocked(kind, ref, message, args...)
}

// raiseIfPrepared is raise for the branchAlerts. If the branch has left the in-doubt set since the caller saw it,
// nothing would resolve the alert.
func (a *alerts) raiseIfPrepared(kind string, ref resource.Ref, message string, args ...any) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if len(a.doubt.list(ref.ID, "")) > 0 {
		a.raiseLocked(kind, ref, message, args...)
	}
}

func (a *alerts) raiseLocked(kind string, ref resource.Ref, message string, args ...any) {
	if a.active[kind][ref.ID] != nil {
		return
	}
	a.active[kind][ref.ID] = &alertedBranch{ref: ref, since: time.Now()}
	a.gauge.WithLabelValues(kind).Inc()
	_, fields := transactionOf(ref)
	a.log.Error(message, slices.Concat([]any{"alert", kind}, fields, args)...)
}

// recordFailures sets the number of failed calls and the latest error of an active alert.
func (a *alerts) recordFailures(kind string, ref resource.Ref, calls uint64, err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if b := a.active[kind][ref.ID]; b != nil {
		b.failed, b.err = calls, fsm.Truncate(err.Error(), maxErrorText)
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
			a.raise(alertCertificate, resource.Ref{}, "the participant needs new credentials", "error", err)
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
			Name: kind, Severity: pb.Alert_CRITICAL, Source: "participant/" + a.name, Participant: a.name, Count: uint64(len(branches)),
			Summary: "participant " + a.name + text.summary, Action: strings.ReplaceAll(text.action, "NAME", a.name),
		}
		if err := branches[0].err; err != "" {
			alert.Summary += ": " + err
		}
		if kind == alertInDoubt {
			alert.Severity = pb.Alert_WARNING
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
