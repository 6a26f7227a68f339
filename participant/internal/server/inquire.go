package server

import (
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/retry"
)

const (
	maxBatch       = 1000 // branches per inquiry or batch of decisions
	inquiryTimeout = 500 * time.Millisecond
	// inquireEvery is the longest interval between checks for due inquiries.
	inquireEvery = 100 * time.Millisecond
	// rescanEvery is how often Held is called, to find branches that another process prepared or settled.
	rescanEvery = 5 * time.Second

	// Delays until the next inquiry about a branch, by the last answer.
	unansweredDelay = 500 * time.Millisecond  // none: the partition may heal at any time
	waitDelay       = 1500 * time.Millisecond // WAIT: the leader will send the decision anyway
	operatorDelay   = 30 * time.Second        // only an operator can settle the branch
)

// inquireLoop asks the cluster about branches in doubt until ctx ends (P7).
func (s *Server) inquireLoop(ctx context.Context) {
	pause := min(max(s.cfg.InquiryDelay/4, time.Millisecond), inquireEvery)
	next := time.Now().Add(rescanEvery)
	for retry.Sleep(ctx, pause) == nil {
		if s.doubt.stale.Swap(false) || time.Now().After(next) {
			next = time.Now().Add(rescanEvery)
			s.rescan(ctx)
		}
		s.inquire(ctx)
		for ref, age := range s.doubt.overdue(time.Now(), s.cfg.AlertAfter, s.isSettling) {
			s.alerts.raise(alertInDoubt, ref, logInDoubt, "elapsed", age)
		}
	}
}

// rescan synchronises the in-doubt set with the resource manager's prepared branches.
func (s *Server) rescan(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, cleanupTimeout)
	defer cancel()
	gone, err := s.doubt.rescan(ctx, s.rm, s.cfg.InquiryDelay)
	if err != nil {
		s.log.Warn("cannot list the prepared branches, trying again later", "error", err)
	}
	for _, ref := range gone {
		s.alerts.resolve(ref, branchAlerts...)
	}
}

// inquire sends inquiries for all due branches, in batches. After an unanswered batch it skips the rest, so
// that hanging nodes do not delay rescans and alerts.
func (s *Server) inquire(ctx context.Context) {
	var refs []resource.Ref
	for _, ref := range s.doubt.due(time.Now()) {
		if ref.Attempt.Generation >= s.fence.binding.Load().Generation {
			refs = append(refs, ref)
			continue
		}
		// The restored log may lack the transaction, so the cluster's answer would be unreliable (P14).
		s.doubt.postpone(ref, operatorDelay, true)
		s.alerts.resolve(ref, alertInDoubt, alertForgotten) // superseded by the alert below
		s.alerts.raise(alertGeneration, ref, logGeneration)
	}
	reached := true
	for batch := range slices.Chunk(refs, maxBatch) {
		var answers map[resource.Ref]pb.BranchOutcome_Answer
		if reached {
			answers = s.queryOutcomes(ctx, batch)
			reached = len(answers) > 0
		}
		if ctx.Err() != nil {
			return
		}
		for _, ref := range batch {
			s.handleAnswer(ref, answers[ref])
		}
	}
}

// handleAnswer acts on the cluster's answer for one branch. Only COMMIT and ABORT settle it (P7).
func (s *Server) handleAnswer(ref resource.Ref, answer pb.BranchOutcome_Answer) {
	s.metrics.inquiries.WithLabelValues(answerLabel(answer)).Inc()
	delay := waitDelay
	switch answer {
	case pb.BranchOutcome_ANSWER_UNSPECIFIED:
		delay = unansweredDelay
	case pb.BranchOutcome_COMMIT, pb.BranchOutcome_ABORT:
		s.settleLater(ref, answer == pb.BranchOutcome_COMMIT, 0)
	case pb.BranchOutcome_FORGOTTEN:
		delay = operatorDelay
		s.alerts.resolve(ref, alertInDoubt)
		s.alerts.raise(alertForgotten, ref,
			"a prepared branch belongs to a transaction that the cluster has forgotten: it stays prepared until an operator settles it")
	case pb.BranchOutcome_MISMATCH:
		delay = operatorDelay
		s.alerts.resolve(ref, alertInDoubt)
		s.alerts.raise(alertMismatch, ref,
			"the content of a prepared branch differs from the cluster's record: it stays prepared until an operator settles it")
	}
	s.doubt.postpone(ref, delay-rand.N(delay/4), delay == operatorDelay) // jitter only shortens the delay
}

func answerLabel(a pb.BranchOutcome_Answer) string {
	if a == pb.BranchOutcome_ANSWER_UNSPECIFIED {
		return "NONE"
	}
	return a.String()
}

// queryNodes sends an inquiry about refs with askAll.
func (s *Server) queryNodes(ctx context.Context, refs []resource.Ref, finished bool, handle func(*pb.OutcomesResponse) (done bool)) error {
	req := &pb.OutcomesRequest{ClusterId: s.fence.binding.Load().ClusterID, Participant: s.cfg.Name, Finished: finished}
	for _, r := range refs {
		req.Branches = append(req.Branches, r.Proto(s.cfg.Name))
	}
	return askAll(ctx, s.cfg.Cluster.Nodes(), inquiryTimeout, func(ctx context.Context, node string) (*pb.OutcomesResponse, error) {
		return s.cfg.Cluster.Outcomes(ctx, node, req)
	}, handle)
}

// queryOutcomes returns the cluster's answers for refs. Unanswered branches are missing from the map.
func (s *Server) queryOutcomes(ctx context.Context, refs []resource.Ref) map[resource.Ref]pb.BranchOutcome_Answer {
	answers := make(map[resource.Ref]pb.BranchOutcome_Answer, len(refs))
	// The caller sees an error as missing answers.
	_ = s.queryNodes(ctx, refs, false, func(resp *pb.OutcomesResponse) bool {
		for _, o := range resp.GetOutcomes() {
			ref := resource.RefFrom(o.GetBranch())
			// A decision is final: another node's WAIT must not replace it.
			if a := answers[ref]; a != pb.BranchOutcome_COMMIT && a != pb.BranchOutcome_ABORT && o.GetAnswer() != pb.BranchOutcome_ANSWER_UNSPECIFIED {
				answers[ref] = o.GetAnswer()
			}
		}
		return len(answers) >= len(refs)
	})
	return answers
}

// queryFinished returns the leader's floor and the subset of refs that may be forgotten.
func (s *Server) queryFinished(ctx context.Context, refs []resource.Ref) (floor rpc.Attempt, drop []resource.Ref, err error) {
	requested := setOf(refs)
	err = s.queryNodes(ctx, refs, true, func(resp *pb.OutcomesResponse) bool {
		if !resp.GetLeader() {
			return false
		}
		floor = rpc.AttemptFrom(resp.GetFloor())
		for _, o := range resp.GetOutcomes() {
			if ref := resource.RefFrom(o.GetBranch()); requested[ref] && o.GetFinished() && ref.Attempt.Less(floor) {
				drop = append(drop, ref)
			}
		}
		return true
	})
	return floor, drop, err
}

// inDoubtSet tracks the prepared branches and schedules the inquiries about them (P7). It is a cache of
// Manager.Held, refreshed by a rescan every few seconds.
type inDoubtSet struct {
	stale atomic.Bool // a prepared branch may be missing, so the next rescan comes early

	mu       sync.Mutex // guards all below, and the fields of the branches
	branches map[string]*inDoubtBranch
	// changed has the branches that were prepared or settled during the current rescan. It is nil outside a rescan.
	changed map[resource.Ref]bool
}

// inDoubtBranch is one branch of the set; an id has at most one.
type inDoubtBranch struct {
	ref       resource.Ref
	since     time.Time // when the first attempt of this id was added
	due       time.Time // time of the next inquiry
	alerted   bool      // it has had alertInDoubt, or an alert that supersedes it
	inquiries uint64
}

// all yields the branches, with d.mu held.
func (d *inDoubtSet) all(yield func(*inDoubtBranch) bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	maps.Values(d.branches)(yield)
}

// add adds ref, if it is new, with its first inquiry after delay. It replaces another attempt of the same id.
func (d *inDoubtSet) add(ref resource.Ref, delay time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.changed != nil {
		d.changed[ref] = true
	}
	d.addLocked(ref, delay)
}

func (d *inDoubtSet) addLocked(ref resource.Ref, delay time.Duration) {
	switch b, now := d.branches[ref.ID], time.Now(); {
	case b == nil:
		d.branches[ref.ID] = &inDoubtBranch{ref: ref, since: now, due: now.Add(delay)}
	case b.ref != ref:
		b.ref, b.due = ref, now.Add(delay)
	}
}

// remove removes a settled branch and reports whether that attempt was in the set.
func (d *inDoubtSet) remove(ref resource.Ref) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.changed != nil {
		d.changed[ref] = true
	}
	b := d.branches[ref.ID]
	if b == nil || b.ref != ref {
		return false
	}
	delete(d.branches, ref.ID)
	return true
}

// attemptConflict records that the resource manager holds a different attempt than ref. If the set has that
// attempt, its inquiry becomes due immediately. Otherwise a rescan is requested.
func (d *inDoubtSet) attemptConflict(ref resource.Ref) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if b := d.branches[ref.ID]; b != nil && b.ref != ref {
		b.due = time.Now()
	} else {
		d.stale.Store(true)
	}
}

// rescan updates the set to match rm.Held, as add does, and returns the removed branches. Changes during that call take
// precedence: added branches stay, and settled branches are not added again, since settling a forgotten branch a second
// time would report a heuristic. If rm has a different attempt of a known id, the branch was taken over by another
// process or by a Prepare whose response was lost.
func (d *inDoubtSet) rescan(ctx context.Context, rm resource.Manager, delay time.Duration) (gone []resource.Ref, err error) {
	changed := map[resource.Ref]bool{}
	d.mu.Lock()
	d.changed = changed
	d.mu.Unlock()
	held, err := rm.Held(ctx)

	d.mu.Lock()
	defer d.mu.Unlock()
	d.changed = nil
	if err != nil {
		return nil, err
	}
	in := make(map[string]bool, len(held))
	for _, h := range held {
		in[h.ID] = true
		if b := d.branches[h.ID]; !changed[h.Ref] && (b == nil || !changed[b.ref]) {
			d.addLocked(h.Ref, delay)
		}
	}
	for id, b := range d.branches {
		if !in[id] && !changed[b.ref] {
			gone = append(gone, b.ref)
			delete(d.branches, id)
		}
	}
	return gone, nil
}

// postpone schedules the next inquiry about ref after delay. alerted says that it has an alert with a known cause.
func (d *inDoubtSet) postpone(ref resource.Ref, delay time.Duration, alerted bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if b := d.branches[ref.ID]; b != nil && b.ref == ref {
		b.inquiries++
		b.due, b.alerted = time.Now().Add(delay), b.alerted || alerted
	}
}

// due returns the branches whose next inquiry is due.
func (d *inDoubtSet) due(now time.Time) (refs []resource.Ref) {
	for b := range d.all {
		if !b.due.After(now) {
			refs = append(refs, b.ref)
		}
	}
	return refs
}

// overdue returns the undecided branches that are at least after old, with their ages. It returns each once.
func (d *inDoubtSet) overdue(now time.Time, after time.Duration, decided func(resource.Ref) bool) map[resource.Ref]time.Duration {
	refs := map[resource.Ref]time.Duration{}
	for b := range d.all {
		if age := now.Sub(b.since); !b.alerted && age >= after && !decided(b.ref) {
			b.alerted = true
			refs[b.ref] = age
		}
	}
	return refs
}
