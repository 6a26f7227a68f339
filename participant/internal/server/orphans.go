package server

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// An application prepares its own branch, and the leader normally delivers the decision moments later. If the caller
// dies first, the cluster never hears of the branch, which keeps its locks. Such a branch is an orphan (A4).
//
// To find orphans, the agent scans the database's prepared branches, and asks the leader about every branch that two
// consecutive scans report. For example, suppose that a caller with a timeout of 5 s crashes after a prepare. For 5 s, the
// leader answers each inquiry with "wait". The agent then reports the branch as timed out, the leader logs a refusal of
// the run and answers ABORT, and the agent rolls the branch back.

// listEvery is the interval between two scans of a busy database.
const listEvery = 200 * time.Millisecond

// These limit the orphans that Describe reports.
const (
	maxOrphans   = 10               // applies separately to waiting and to rolled-back orphans
	orphanAge    = time.Second      // how long a branch must have waited for its decision
	orphanMemory = 10 * time.Minute // how long an orphan is still reported after its rollback
)

// branchState is what a prepared application branch is waiting for. Every branch starts in awaitingDecision, and is
// forgotten when a scan no longer reports it.
type branchState int

const (
	awaitingDecision branchState = iota // the leader has given no decision, or the first try to apply it is in progress
	awaitingRetry                       // the decision is known, but the commit or rollback has failed
	awaitingOperator                    // a restore may have lost the decision, so an abort cannot be presumed (A7)
	awaitingRemoval                     // the branch has been committed or rolled back
)

// applicationBranch is what this process knows about a prepared application branch. Scans, inquiries and the leader's
// requests run concurrently, so each records its findings in separate fields, and the method state combines them.
type applicationBranch struct {
	receipt.Branch

	// since is when a scan first reported the branch. The run's timeout counts from then. It never changes.
	since time.Time

	// settling is true while settleOrphans applies a decision. No inquiry about the branch starts during that time.
	settling bool

	// settled is set after the commit or rollback. A scan that started earlier may still report the branch as prepared,
	// so the next scan only clears the flag. If the scan after that also reports the branch, a database failover has
	// brought it back, and it needs a new inquiry.
	settled bool

	// needsOperator is set when the leader or the database says that the outcome cannot be presumed. It is never cleared.
	needsOperator bool

	// failingSince is when the current series of failures to apply the decision began, or zero if there is none.
	failingSince time.Time

	// failures counts failed inquiries while failingSince is zero, and restarts with each series of failed settlements.
	// lastError is the error of the last counted failure. Both appear in alerts.
	failures  uint64
	lastError error
}

func (b *applicationBranch) state() branchState {
	switch {
	case b.settled:
		return awaitingRemoval
	case b.needsOperator:
		return awaitingOperator
	case !b.failingSince.IsZero():
		return awaitingRetry
	}
	return awaitingDecision
}

func (b *applicationBranch) inquiryFailed(err error) {
	if b.failingSince.IsZero() { // otherwise the settlement's error is the one to report
		b.failures++
		b.lastError = err
	}
}

// settlementEnded records the result of a settlement that began at start. err is nil unless it must be retried.
func (b *applicationBranch) settlementEnded(start time.Time, err error) {
	b.settling = false
	if err == nil {
		b.failingSince = time.Time{}
		return
	}

	if b.failingSince.IsZero() {
		b.failingSince = start
		b.failures = 0
	}
	b.failures++
	b.lastError = err
}

// rolledBackOrphan is a branch that was rolled back because its run was never submitted.
type rolledBackOrphan struct {
	receipt.Branch
	preparedFor time.Duration
	at          time.Time
}

// applicationSet tracks the branches that the latest scan reported. The zero value is ready to use.
type applicationSet struct {
	mu         sync.Mutex                    // guards the fields below, and the fields of the branches
	branches   map[string]*applicationBranch // by name
	rolledBack []rolledBackOrphan            // at most maxOrphans, newest first
}

// update replaces the set with the result of a scan. It returns the branches that need an inquiry, and the branches that
// are no longer prepared.
func (a *applicationSet) update(listed []receipt.Branch, now time.Time) (due []*applicationBranch, gone []receipt.Branch) {
	a.mu.Lock()
	defer a.mu.Unlock()

	previous := a.branches
	a.branches = make(map[string]*applicationBranch, len(listed))
	for _, l := range listed {
		b := previous[l.Name]
		switch {
		case b == nil: // most branches are settled before the next scan, and never need an inquiry
			b = &applicationBranch{Branch: l, since: now}
		case b.settled:
			b.settled = false
		case !b.settling:
			due = append(due, b)
		}
		b.Timeout = l.Timeout
		a.branches[l.Name] = b
		delete(previous, l.Name)
	}

	for _, b := range previous {
		gone = append(gone, b.Branch)
	}
	return due, gone
}

// settled records the result of applying each decision.
func (a *applicationSet) settled(decisions []sqldb.ApplicationDecision, settlements []resource.Settlement) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for i, st := range settlements {
		if b := a.branches[decisions[i].Name]; b != nil {
			b.needsOperator = b.needsOperator || st == sqldb.Kept
			b.settled = b.settled || st.Settled != pb.Settled_SETTLED_UNSPECIFIED
		}
	}
}

// rememberRollback adds b to the rolled-back orphans, and drops the oldest if necessary. The caller holds a.mu.
func (a *applicationSet) rememberRollback(b *applicationBranch, now time.Time) {
	kept := a.rolledBack[:min(len(a.rolledBack), maxOrphans-1)]
	a.rolledBack = slices.Insert(kept, 0, rolledBackOrphan{Branch: b.Branch, preparedFor: now.Sub(b.since), at: now})
}

// list returns copies of the branches that are not known to be settled.
func (a *applicationSet) list() (list []applicationBranch) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, b := range a.branches {
		if b.state() != awaitingRemoval {
			list = append(list, *b)
		}
	}
	return list
}

// orphans returns DescribeResponse.Orphans: the branches that have waited longest for a decision, and then the recent
// rollbacks. Branches in the other states are reported by alerts instead.
func (a *applicationSet) orphans(now time.Time) (list []*pb.Orphan) {
	waiting := slices.DeleteFunc(a.list(), func(b applicationBranch) bool {
		return b.state() != awaitingDecision || now.Sub(b.since) < orphanAge
	})
	slices.SortFunc(waiting, func(a, b applicationBranch) int { return cmp.Or(a.since.Compare(b.since), cmp.Compare(a.Name, b.Name)) })
	for _, b := range waiting[:min(len(waiting), maxOrphans)] {
		list = append(list, &pb.Orphan{Id: b.ID, PreparedSeconds: now.Sub(b.since).Seconds(), TimeoutSeconds: b.Timeout.Seconds()})
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	for _, b := range a.rolledBack {
		if ago := now.Sub(b.at); ago < orphanMemory {
			list = append(list, &pb.Orphan{
				Id: b.ID, PreparedSeconds: b.preparedFor.Seconds(), TimeoutSeconds: b.Timeout.Seconds(), RolledBackSeconds: new(ago.Seconds()),
			})
		}
	}
	return list
}

// orphanResolver resolves the branches that applications have left prepared.
type orphanResolver struct {
	*Server
	listTimeout, settleTimeout retry.Timeout
}

// orphanLoop settles the application branches whose decision does not arrive by itself, until ctx ends (A4).
func (o *orphanResolver) orphanLoop(ctx context.Context, db sqldb.ApplicationDatabase) {
	ticker := time.NewTicker(listEvery)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		if _, idle := o.activity.idle(); idle {
			if o.activity.awaitRound(ctx, nil) != nil {
				return
			}
			ticker.Reset(listEvery) // otherwise a pending tick would start the second scan immediately
		}

		if err := o.searchOrphans(ctx, db); err != nil {
			o.log.Debug("cannot search for orphans now, trying again later", "error", err)
		}
		o.alertApplications()
	}
}

// searchOrphans scans the prepared branches, and asks about those that the previous scan also reported.
func (o *orphanResolver) searchOrphans(ctx context.Context, db sqldb.ApplicationDatabase) error {
	listing, done := o.listTimeout.Start(ctx, cleanupTimeout)
	listed, err := db.PreparedApplications(listing)
	done()
	if err != nil {
		return err
	}

	due, gone := o.apps.update(listed, time.Now())
	for _, b := range gone {
		o.alerts.resolve(alertRef(b), alertInDoubt, alertSettle, alertLost)
	}
	for batch := range slices.Chunk(due, maxBatch) {
		if err := o.inquireApplications(ctx, db, batch); err != nil {
			return err
		}
	}
	return nil
}

// inquireApplications asks about branches and starts to apply their decisions. It ignores answers about other branches.
func (o *orphanResolver) inquireApplications(ctx context.Context, db sqldb.ApplicationDatabase, branches []*applicationBranch) error {
	req := &pb.ApplicationOutcomesRequest{}
	for _, b := range branches {
		if time.Since(b.since) >= b.Timeout {
			req.TimedOut = append(req.TimedOut, b.Name)
		} else {
			req.Prepared = append(req.Prepared, b.Name)
		}
	}

	resp, err := o.askLeader(ctx, inquiryTimeout, req)
	lost := setOf(resp.GetLost())
	answers := map[string]*pb.ApplicationDecision{}
	for _, d := range resp.GetDecisions() {
		answers[d.GetBranch()] = d
	}

	var decided []*applicationBranch
	var decisions []sqldb.ApplicationDecision
	o.apps.mu.Lock()
	defer o.apps.mu.Unlock()
	for _, b := range branches {
		answer := pb.BranchOutcome_WAIT
		switch d, ok := decisionFrom(b.Branch, answers[b.Name]); {
		case err != nil:
			answer = pb.BranchOutcome_ANSWER_UNSPECIFIED
			b.inquiryFailed(err)
		case ok:
			answer = pb.BranchOutcome_ABORT
			if d.Commit {
				answer = pb.BranchOutcome_COMMIT
			}
			b.settling = true
			decided = append(decided, b)
			decisions = append(decisions, d)
		case lost[b.Name]:
			answer = pb.BranchOutcome_FORGOTTEN
			b.needsOperator = true
		}
		o.metrics.inquiries.WithLabelValues(answerLabel(answer)).Inc()
	}

	if len(decided) > 0 { // a slow rollback must not delay later orphans
		o.spawn(func(ctx context.Context) { o.settleOrphans(ctx, db, decided, decisions) })
	}
	return err
}

// settleOrphans applies one decision to each of branches. A branch that stays prepared is part of the next inquiry.
func (o *orphanResolver) settleOrphans(ctx context.Context, db sqldb.ApplicationDatabase, branches []*applicationBranch, decisions []sqldb.ApplicationDecision) {
	start := time.Now()
	ctx, done := o.settleTimeout.Start(ctx, settleTimeout)
	defer done()
	settlements, err := o.settleApplications(ctx, db, decisions)

	o.apps.mu.Lock()
	defer o.apps.mu.Unlock()
	for i, d := range decisions {
		b := branches[i]
		failure := err
		switch {
		case err != nil:
		case settlements[i] == sqldb.Kept: // the branch now awaits an operator
		case settlements[i].Settled == pb.Settled_SETTLED_UNSPECIFIED:
			failure = errors.New(settlements[i].Message)
		case settlements[i] == resource.Done:
			o.reportSettlement(d, resource.Done)
			if d.Presumed {
				o.apps.rememberRollback(b, time.Now())
			}
		default:
			// Another process settled the branch after the scan. The leader's answer may be outdated, so a different
			// result does not indicate a heuristic outcome (A4).
		}

		b.settlementEnded(start, failure)
		if failure != nil {
			o.metrics.retries.WithLabelValues(decision(d.Commit).String()).Inc()
		}
	}
}

// alertApplications raises an alert for each branch that needs attention.
func (o *orphanResolver) alertApplications() {
	generation := o.fence.binding.Load().Generation
	for _, b := range o.apps.list() {
		keepsFailing := !b.failingSince.IsZero() && time.Since(b.failingSince) >= o.cfg.AlertAfter
		overdue := time.Since(b.since) >= b.Timeout+o.cfg.AlertAfter // until its timeout, the run may still be working

		switch state := b.state(); {
		case keepsFailing:
			o.raiseOnly(cannotSettle, b, b.lastError)
		case state == awaitingOperator && b.Generation < generation: // the branch predates a restore of the cluster
			o.raiseOnly(lostGeneration, b, nil)
		case state == awaitingOperator: // the branch predates a restore of its database
			o.raiseOnly(lostForgotten, b, nil)
		case state == awaitingRetry:
			o.alerts.resolve(alertRef(b.Branch), alertInDoubt)
		case overdue:
			o.raiseOnly(noDecision, b, b.lastError)
		}
	}
}

// raiseOnly raises the alert for c, and resolves the other alerts about b. cause may be nil.
func (o *orphanResolver) raiseOnly(c condition, b applicationBranch, cause error) {
	ref := alertRef(b.Branch)
	others := slices.DeleteFunc([]string{alertInDoubt, alertSettle, alertLost}, func(kind string) bool { return kind == c.kind })
	o.alerts.resolve(ref, others...)

	if cause == nil {
		o.alerts.raise(c, ref, "elapsed", time.Since(b.since))
		return
	}
	o.alerts.raise(c, ref, "elapsed", time.Since(b.since), "error", cause)
	o.alerts.recordFailures(c.kind, ref, b.failures, cause)
}
