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

// listEvery is how often the prepared application branches of a busy database are listed. The leader is asked about those listed twice.
const listEvery = 200 * time.Millisecond

// Describe lists up to maxOrphans branches that have had no decision for orphanAge, and as many that were rolled back
// within orphanMemory.
const (
	maxOrphans   = 10
	orphanAge    = time.Second
	orphanMemory = 10 * time.Minute
)

// applicationSet is a cache of ApplicationDatabase.PreparedApplications. The zero value is ready.
type applicationSet struct {
	mu       sync.Mutex                    // guards what follows, and the fields of the branches
	branches map[string]*applicationBranch // by name
	freed    []applicationBranch           // the latest rollbacks of runs that were not submitted, newest first
}

// applicationBranch is what this process knows about a prepared application branch.
type applicationBranch struct {
	receipt.Branch
	since    time.Time // first sight
	decided  time.Time // when an inquiry first returned a decision that applies; zero before
	lost     bool      // only an operator can decide it (A7)
	settling bool      // the answer to an inquiry is being applied
	settled  bool      // a list that began earlier may still have it
	freedAt  time.Time // when it was rolled back, for those in applicationSet.freed
	failures uint64    // of inquiries, and once it is decided, of settlements
	err      error     // the last failure
}

// update replaces the set by listed. It returns the branches that need an inquiry, and those that are gone.
func (a *applicationSet) update(listed []receipt.Branch, now time.Time) (due []*applicationBranch, gone []receipt.Branch) {
	a.mu.Lock()
	defer a.mu.Unlock()
	old := a.branches
	a.branches = make(map[string]*applicationBranch, len(listed))
	for _, l := range listed {
		b := old[l.Name]
		switch {
		case b == nil: // most branches are settled before the next list
			b = &applicationBranch{Branch: l, since: now}
		case b.settled: // if the next list has it too, a failover has brought it back
			b.settled = false
		case !b.settling:
			due = append(due, b)
		}
		b.Timeout = l.Timeout
		a.branches[l.Name] = b
		delete(old, l.Name)
	}
	for _, b := range old {
		gone = append(gone, b.Branch)
	}
	return due, gone
}

// settled records the results of decisions.
func (a *applicationSet) settled(decisions []sqldb.ApplicationDecision, settlements []resource.Settlement) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for i, st := range settlements {
		if b := a.branches[decisions[i].Name]; b != nil {
			b.lost = b.lost || st == sqldb.Kept
			b.settled = b.settled || st.Settled != pb.Settled_SETTLED_UNSPECIFIED
		}
	}
}

// list returns the branches that are not known to be settled.
func (a *applicationSet) list() (list []applicationBranch) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, b := range a.branches {
		if !b.settled {
			list = append(list, *b)
		}
	}
	return list
}

// orphans returns DescribeResponse.Orphans. It omits the branches that need an operator, which raise alerts.
func (a *applicationSet) orphans(now time.Time) (list []*pb.Orphan) {
	waiting := slices.DeleteFunc(a.list(), func(b applicationBranch) bool {
		return b.lost || !b.decided.IsZero() || now.Sub(b.since) < orphanAge
	})
	slices.SortFunc(waiting, func(a, b applicationBranch) int { return cmp.Or(a.since.Compare(b.since), cmp.Compare(a.Name, b.Name)) })
	for _, b := range waiting[:min(len(waiting), maxOrphans)] {
		list = append(list, &pb.Orphan{Id: b.ID, PreparedSeconds: now.Sub(b.since).Seconds(), TimeoutSeconds: b.Timeout.Seconds()})
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, b := range a.freed {
		if ago := now.Sub(b.freedAt); ago < orphanMemory {
			list = append(list, &pb.Orphan{
				Id: b.ID, PreparedSeconds: b.freedAt.Sub(b.since).Seconds(), TimeoutSeconds: b.Timeout.Seconds(), RolledBackSeconds: new(ago.Seconds()),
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
			ticker.Reset(listEvery) // or the second list would follow the first at once
		}

		if err := o.searchOrphans(ctx, db); err != nil {
			o.log.Debug("cannot search for orphans now, trying again later", "error", err)
		}
		o.alertApplications()
	}
}

// searchOrphans lists the prepared branches and asks about those that the previous list had too.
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
	lost, answers := setOf(resp.GetLost()), map[string]*pb.ApplicationDecision{}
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
			if b.decided.IsZero() {
				b.failures, b.err = b.failures+1, err
			}
		case ok:
			answer = pb.BranchOutcome_ABORT
			if d.Commit {
				answer = pb.BranchOutcome_COMMIT
			}
			b.settling = true
			decided, decisions = append(decided, b), append(decisions, d)
		case lost[b.Name]:
			answer, b.lost = pb.BranchOutcome_FORGOTTEN, true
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
		b, failure := branches[i], err
		switch {
		case err != nil, settlements[i] == sqldb.Kept:
		case settlements[i].Settled == pb.Settled_SETTLED_UNSPECIFIED:
			failure = errors.New(settlements[i].Message)
		case settlements[i] == resource.Done:
			o.reportSettlement(d, resource.Done)
			if d.Presumed {
				b.freedAt = time.Now()
				o.apps.freed = slices.Insert(o.apps.freed[:min(len(o.apps.freed), maxOrphans-1)], 0, *b)
			}
		default: // The branch was settled after the list, so the answer may be outdated. It is no sign of a heuristic (A4).
		}
		b.settling = false
		if failure == nil {
			b.decided = time.Time{}
			continue
		}
		if b.decided.IsZero() {
			b.decided, b.failures = start, 0
		}
		b.failures, b.err = b.failures+1, failure
		o.metrics.retries.WithLabelValues(decision(d.Commit).String()).Inc()
	}
}

// alertApplications raises the alerts of the application branches, and resolves those that another one supersedes.
func (o *orphanResolver) alertApplications() {
	generation := o.fence.binding.Load().Generation
	for _, b := range o.apps.list() {
		ref, age := alertRef(b.Branch), time.Since(b.since)
		var c condition
		switch {
		case !b.decided.IsZero() && time.Since(b.decided) >= o.cfg.AlertAfter:
			c = cannotSettle
		case b.lost && b.Generation < generation:
			c = lostGeneration
		case b.lost: // it is older than a restore of its database
			c = lostForgotten
		case !b.decided.IsZero():
			o.alerts.resolve(ref, alertInDoubt)
			continue
		case age >= b.Timeout+o.cfg.AlertAfter: // until its timeout, the run may still be working
			c = noDecision
		default:
			continue
		}
		o.alerts.resolve(ref, slices.DeleteFunc([]string{alertInDoubt, alertSettle, alertLost}, func(k string) bool { return k == c.kind })...)
		if b.err == nil || b.lost && c != cannotSettle {
			o.alerts.raise(c, ref, "elapsed", age)
		} else {
			o.alerts.raise(c, ref, "elapsed", age, "error", b.err)
			o.alerts.recordFailures(c.kind, ref, b.failures, b.err)
		}
	}
}
