package suite

import (
	"fmt"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	answerCommit = pb.BranchOutcome_COMMIT
	answerAbort  = pb.BranchOutcome_ABORT
)

var inquiryChecks = []Check{
	{"inquiry/COMMIT settles", "P7", 0,
		"if the Commit is not delivered, only an inquiry releases the branch's locks", settledByAnswer(answerCommit)},
	{"inquiry/ABORT settles", "P7", 0,
		"if the attempt never began, no Rollback will be sent", settledByAnswer(answerAbort)},
	{"inquiry/WAIT asks again", "P7", 0,
		"WAIT is not a decision: the branch must stay prepared and the inquiry must be repeated", asksAgain(pb.BranchOutcome_WAIT)},
	{"inquiry/FORGOTTEN keeps the branch", "P7", 0,
		"the attempt may have committed at other participants, so only an operator can settle it", keepsBranch(pb.BranchOutcome_FORGOTTEN)},
	{"inquiry/MISMATCH keeps the branch", "P7", 0,
		"the cluster has different content for this attempt, so its decision does not apply to the branch", keepsBranch(pb.BranchOutcome_MISMATCH)},
	{"inquiry/silence decides nothing", "P5", 0,
		"after voting PREPARED, a participant must not decide alone: the others may have committed", func(t *checkRun) {
			kept, undone := t.newPrepared(), t.newPrepared()
			t.staysPrepared(kept, t.cfg.Silence)
			// Inquiries prove that a slow participant had time to act.
			t.awaitNextInquiries()
			t.prepare(kept)
			t.prepare(undone)
			t.commit(kept)
		}},
	{"inquiry/an answer is for its attempt only", "P7", 0,
		"an ABORT for an older attempt would roll back the newer one, which may commit", func(t *checkRun) {
			// Deliver an ABORT for an attempt after a newer attempt has taken over the branch.
			older := t.newBranch()
			newer := older.at(t.nextAttempt())
			t.cluster.setAnswer(older, answerAbort)
			t.cluster.delay.Lock()
			release := sync.OnceFunc(t.cluster.delay.Unlock)
			defer release()
			t.prepare(older)
			t.awaitInquiry(older, 1)
			t.prepare(newer)
			release()
			t.awaitInquiry(newer, 2)
			t.prepare(newer)
			t.commit(newer)
		}},
	{"inquiry/in batches", "P7", 0,
		"thousands of branches can be in doubt after a failover; one request for each would flood the cluster", func(t *checkRun) {
			var branches []branch
			for range 20 {
				branches = append(branches, t.newPrepared())
			}
			for _, b := range branches {
				t.awaitInquiry(b, 1)
			}
			if largest, _ := t.cluster.observed(); largest < 2 {
				t.fail(fmt.Sprintf("%d branches that stay prepared", len(branches)), "inquiries that name several branches each", "inquiries about one branch each")
			}
		}},
	{"inquiry/no answer asks again", "P7", 0,
		"nodes can be unavailable; a participant that gives up after an error stays in doubt", asksAgain(pb.BranchOutcome_ANSWER_UNSPECIFIED)},
	{"inquiry/names its branches", "P3", 0,
		"a node cannot answer an inquiry with the wrong cluster, participant, attempt or digest", func(t *checkRun) {
			b := t.newPrepared()
			var malformed string
			t.await(func() bool {
				_, malformed = t.cluster.observed()
				return malformed != "" || t.cluster.inquiries(b) > 0
			})
			if malformed != "" {
				t.fail("nothing: the participant sent an inquiry", "the cluster_id, participant and branch reference of the Prepare", "%s", malformed)
			}
			t.awaitInquiry(b, 1)
		}},
}

func settledByAnswer(decision pb.BranchOutcome_Answer) func(t *checkRun) {
	return func(t *checkRun) {
		b := t.newPrepared()
		t.cluster.setAnswer(b, decision)
		t.awaitSettled(b, decision)
		t.settle(b, decision == answerCommit)
	}
}

// asksAgain returns a check that gives an inconclusive answer twice, then COMMIT.
func asksAgain(answer pb.BranchOutcome_Answer) func(t *checkRun) {
	return func(t *checkRun) {
		b := t.newBranch()
		t.cluster.setAnswer(b, answer)
		t.prepare(b)
		t.awaitInquiry(b, 2)
		t.prepare(b)
		t.cluster.setAnswer(b, answerCommit)
		t.awaitSettled(b, answerCommit)
	}
}

// keepsBranch returns a check that the given answer leaves the branch prepared.
func keepsBranch(answer pb.BranchOutcome_Answer) func(t *checkRun) {
	return func(t *checkRun) {
		b := t.newBranch()
		t.cluster.setAnswer(b, answer)
		t.prepare(b)
		t.awaitInquiry(b, 1)
		t.awaitNextInquiries()
		t.staysPrepared(b, t.cfg.Silence/2)
		t.commit(b)
	}
}

// awaitInquiry waits until the cluster has received n inquiries about b.
func (t *checkRun) awaitInquiry(b branch, n int) {
	if !t.await(func() bool { return t.cluster.inquiries(b) >= n }) {
		t.fail("nothing after the vote PREPARED for "+b.String(),
			fmt.Sprintf("%d inquiries within %s (by default the first is sent 500 ms after the vote)", n, t.cfg.Patience),
			"%d inquiries", t.cluster.inquiries(b))
	}
}

// awaitSettled waits until b is settled, which shows as a SUPERSEDED vote on a repeated Prepare.
func (t *checkRun) awaitSettled(b branch, decision pb.BranchOutcome_Answer) {
	var v vote
	if !t.await(func() bool { v = t.vote(b); return v.aborted(pb.Reason_SUPERSEDED) }) {
		t.fail(fmt.Sprintf("the answer %s about %s", decision, b), "a settled branch, for which Prepare returns VOTE_ABORTED(SUPERSEDED)", "%s", v)
	}
	t.settleModel(b, decision == answerCommit)
}

// awaitNextInquiries prepares a new branch and waits for two inquiries about it. By then, a participant that
// sends inquiries sequentially has processed all earlier answers, however slow the machine is.
func (t *checkRun) awaitNextInquiries() {
	b := t.newPrepared()
	t.awaitInquiry(b, 2)
	t.rollback(b)
}

// staysPrepared checks that b stays prepared for d.
func (t *checkRun) staysPrepared(b branch, d time.Duration) {
	for end := time.Now().Add(d); time.Now().Before(end) && t.ctx.Err() == nil; t.sleep(d / 4) {
		t.prepare(b)
	}
	t.prepare(b)
}
