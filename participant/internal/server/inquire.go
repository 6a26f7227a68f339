package server

import (
	"context"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/branchref"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	maxBatch = 1000 // branches per inquiry or batch of decisions
	// inquiryTimeout applies to inquiries about branches that hold locks. It is short, so that a dead node delays them little.
	inquiryTimeout = 500 * time.Millisecond
	// forgetInquiryTimeout applies to inquiries about settled branches. They are the most expensive for the leader, and
	// nothing waits for them, so a busy leader gets the time to answer. It must stay below the 30 s that the leader
	// adds to the age of a marker.
	forgetInquiryTimeout = 20 * time.Second
	// inquireEvery is the longest interval between checks for due inquiries.
	inquireEvery = 100 * time.Millisecond
	// rescanEvery is how often Held is called, to find branches that another process prepared or settled.
	rescanEvery = 5 * time.Second

	// Delays until the next inquiry about a branch, by the last answer.
	unansweredDelay = 500 * time.Millisecond  // none: the partition may heal at any time
	waitDelay       = 1500 * time.Millisecond // WAIT: the leader will send the decision anyway
	operatorDelay   = 30 * time.Second        // only an operator can settle the branch
)

// inquirer resolves the submitted branches that stay prepared.
type inquirer struct {
	*Server
	rescanTimeout, stampTimeout, rollbackTimeout retry.Timeout
}

// inquireLoop asks the cluster about branches in doubt until ctx ends (P7).
func (q *inquirer) inquireLoop(ctx context.Context) {
	pause := min(max(q.cfg.InquiryDelay/4, time.Millisecond), inquireEvery)
	next := time.Now().Add(rescanEvery)
	for retry.Sleep(ctx, pause) == nil && q.activity.awaitRound(ctx, q.rescanNow) == nil {
		if q.doubt.stale.Swap(false) || time.Now().After(next) {
			next = time.Now().Add(rescanEvery)
			q.rescan(ctx)
		}
		if q.cfg.InNode && q.standsBy() {
			continue
		}
		q.inquire(ctx)
		for ref, age := range q.doubt.overdue(time.Now(), q.cfg.AlertAfter, q.isSettling) {
			q.alerts.raiseIfPrepared(noDecision, ref, "elapsed", age)
		}
	}
}

// standbyLease is how long this process stays on standby after the leader has said that it uses another endpoint. It
// exceeds the longest round of probes.
const standbyLease = 5 * time.Second

// standsBy reports whether the leader uses another endpoint. If so, that endpoint alone watches an idle database, and
// an agent inside a node also leaves the submitted branches to it. Settling them here too would be safe, but would add
// load just when the other endpoint is falling behind. Without a leader the lease ends, and every process asks (P7).
func (s *Server) standsBy() bool {
	until := s.standbyUntil.Load()
	return until != nil && time.Now().Before(*until)
}

func (s *Server) setStandby(standby bool) {
	if standby {
		s.standbyUntil.Store(new(time.Now().Add(standbyLease)))
	} else if s.standbyUntil.Swap(nil) != nil {
		s.rescanSoon() // look for the branches that the previous endpoint has left
	}
}

// rescanSoon makes inquireLoop call rescan, even if the database is idle.
func (s *Server) rescanSoon() {
	s.doubt.stale.Store(true)
	wake(s.rescanNow)
}

// rescan synchronises the in-doubt set with the resource manager's prepared branches.
func (q *inquirer) rescan(ctx context.Context) {
	ctx, done := q.rescanTimeout.Start(ctx, cleanupTimeout)
	defer done()
	gone, err := q.doubt.rescan(ctx, q.rm, q.cfg.InquiryDelay)
	if err != nil {
		q.warnUnlessDown("cannot list the prepared branches, trying again later", "error", err)
	}
	for _, ref := range gone {
		q.alerts.resolve(ref, branchAlerts...)
	}
}

// inquire sends inquiries for all due branches, in batches. After an unanswered batch it skips the rest, so
// that hanging nodes do not delay rescans and alerts.
func (q *inquirer) inquire(ctx context.Context) {
	var refs []resource.Ref
	for _, ref := range q.doubt.due(time.Now()) {
		if ref.Attempt.Generation >= q.fence.binding.Load().Generation {
			refs = append(refs, ref)
			continue
		}
		// The restored log may lack the transaction, so the cluster's answer would be unreliable (P14).
		q.doubt.postpone(ref, operatorDelay, true)
		q.alerts.resolve(ref, alertInDoubt) // superseded by the alert below
		q.alerts.raiseIfPrepared(lostGeneration, ref)
	}
	reached := len(refs) > 0 && !q.mayBeAtPoint(ctx)
	for batch := range slices.Chunk(refs, maxBatch) {
		var answers map[resource.Ref]pb.BranchOutcome_Answer
		asked := q.fence.epoch.now()
		if reached {
			answers = q.queryOutcomes(ctx, batch, asked)
			reached = len(answers) > 0
		}
		if ctx.Err() != nil {
			return
		}

		var presumed []resource.Ref
		for _, ref := range batch {
			q.handleAnswer(ref, answers[ref])
			if answers[ref] == pb.BranchOutcome_PRESUMED_ABORT {
				presumed = append(presumed, ref)
			}
		}
		q.rollBackPresumed(ctx, presumed, asked)
	}
}

// handleAnswer acts on the cluster's answer for one branch. Only COMMIT and ABORT settle it (P7).
func (q *inquirer) handleAnswer(ref resource.Ref, answer pb.BranchOutcome_Answer) {
	q.metrics.inquiries.WithLabelValues(answerLabel(answer)).Inc()
	delay := waitDelay
	alerted := false
	switch answer {
	case pb.BranchOutcome_ANSWER_UNSPECIFIED:
		delay = unansweredDelay
	case pb.BranchOutcome_COMMIT, pb.BranchOutcome_ABORT:
		q.settleLater(ref, answer == pb.BranchOutcome_COMMIT, 0)
	case pb.BranchOutcome_FORGOTTEN:
		delay = operatorDelay
		alerted = true
		q.alerts.resolve(ref, alertInDoubt)
		q.alerts.raiseIfPrepared(lostForgotten, ref)
	case pb.BranchOutcome_MISMATCH:
		delay = operatorDelay
		alerted = true
		q.alerts.resolve(ref, alertInDoubt)
		q.alerts.raiseIfPrepared(lostMismatch, ref)
	}
	q.doubt.postpone(ref, delay-rand.N(delay/4), alerted) // jitter only shortens the delay
}

func answerLabel(a pb.BranchOutcome_Answer) string {
	if a == pb.BranchOutcome_ANSWER_UNSPECIFIED {
		return "NONE"
	}
	return a.String()
}

// queryNodes fills in req as an inquiry about refs, and sends it with askAll.
func (s *Server) queryNodes(ctx context.Context, timeout time.Duration, req *pb.OutcomesRequest, refs []resource.Ref, handle func(*pb.OutcomesResponse) (done bool)) error {
	req.ClusterId = s.fence.binding.Load().ClusterID
	req.Participant = s.cfg.Name
	for _, r := range refs {
		req.Branches = append(req.Branches, branchref.ToProto(r, s.cfg.Name))
	}
	return askAll(ctx, s.cfg.Cluster.Nodes(), timeout, func(ctx context.Context, node string) (*pb.OutcomesResponse, error) {
		return s.cfg.Cluster.Outcomes(ctx, node, req)
	}, handle)
}

// queryOutcomes returns the cluster's answers for refs. Unanswered branches are missing from the map.
func (q *inquirer) queryOutcomes(ctx context.Context, refs []resource.Ref, e epoch) map[resource.Ref]pb.BranchOutcome_Answer {
	answers := make(map[resource.Ref]pb.BranchOutcome_Answer, len(refs))
	// The caller sees an error as missing answers.
	_ = q.queryNodes(ctx, inquiryTimeout, &pb.OutcomesRequest{Epoch: e.number}, refs, func(resp *pb.OutcomesResponse) bool {
		for _, o := range resp.GetOutcomes() {
			ref := branchref.FromProto(o.GetBranch())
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
	err = s.queryNodes(ctx, forgetInquiryTimeout, &pb.OutcomesRequest{Finished: true}, refs, func(resp *pb.OutcomesResponse) bool {
		if !resp.GetLeader() {
			return false
		}
		floor = rpc.AttemptFrom(resp.GetFloor())
		s.fence.epoch.requireWatermark(resp.GetWatermark())
		for _, o := range resp.GetOutcomes() {
			if ref := branchref.FromProto(o.GetBranch()); requested[ref] && o.GetFinished() && ref.Attempt.Less(floor) {
				drop = append(drop, ref)
			}
		}
		return true
	})
	return floor, drop, err
}
