package steps

import (
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node/twophase"
)

// Bug breaks one rule in the modelled code, to show that the checks detect it. The empty Bug breaks nothing.
// Package test/mutants does the same for the real code.
type Bug string

// The bugs.
const (
	CommitBeforeDecide  Bug = "commit before decide"   // Commit is sent when the decision is proposed, not applied (P1).
	VoteBeforeSync      Bug = "vote before sync"       // PREPARED is sent before it is durable (P5).
	AckBeforeSync       Bug = "ack before sync"        // a Commit is acknowledged before it is durable (P5).
	NoBarrier           Bug = "no barrier"             // a leader resumes and answers before its Establish is applied (P9).
	OwnDecisionUsed     Bug = "own decision used"      // without the barrier, a leader acts on its proposal instead of the record (P4).
	HigherTermAnswered  Bug = "higher term answered"   // a deposed leader answers for attempts of later terms, unverified (P7).
	ResumeAborts        Bug = "resume aborts"          // a new leader aborts PREPARING transactions (P9).
	FinishAfterFirstAck Bug = "finish after first ack" // Finish is logged when one branch has acknowledged (P8).
	TakeOverVolatile    Bug = "take-over volatile"     // a branch is taken over in memory only (P6).
	VoteOfOther         Bug = "vote of other"          // a vote counts for another branch as well (P3).
	ReadOnlyAsPrepared  Bug = "read-only as prepared"  // a READ_ONLY branch is logged as PREPARED (P9).
	UnknownIsSuccess    Bug = "unknown is success"     // Commit of an unknown branch is acknowledged as done (P6).
	LostIsAbort         Bug = "lost is abort"          // a deposed leader reports an unknown outcome as ABORT (P10).
	DecidesAlone        Bug = "decides alone"          // a participant rolls back a branch when its inquiry gets no response (P5).
	LocksForgotten      Bug = "locks forgotten"        // locks of prepared branches are not restored after a crash (P13).
	StaleAnswer         Bug = "stale answer"           // Submit is answered from the state without verified leadership (P7).
	SinceIgnored        Bug = "since ignored"          // Submit ignores since and reruns a forgotten id (P10).
	RollbackOfOther     Bug = "rollback of other"      // a Rollback settles whichever attempt is held (P3, P6).
	AttemptTwice        Bug = "attempt twice"          // an attempt whose Begin failed is reused although its Prepares were sent (P2, P3).
)

// bugsOfDecide sends Commit before the decision is logged, or changes the votes that it logs.
func (tx *transaction) bugsOfDecide(c *fsmpb.Decide) {
	for i := range tx.calls {
		if tx.l.sim.hasBug(CommitBeforeDecide) && c.GetCommit() && tx.driver.Branch(i).Answer.Vote == fsm.VotePrepared {
			tx.call(twophase.Effect{Op: twophase.Commit, Branch: i}, tx.driver.Record())
		}
	}
	for _, v := range c.GetVotes() {
		if tx.l.sim.hasBug(ReadOnlyAsPrepared) && v.GetVote() == uint32(fsm.VoteReadOnly) {
			v.Vote = uint32(fsm.VotePrepared)
		}
	}
}

// bugOwnDecision overwrites the record's decision with the one that this leader proposed.
func (tx *transaction) bugOwnDecision(rec *fsm.Txn) *fsm.Txn {
	d := tx.driver.Decision()
	if !tx.l.sim.hasBug(OwnDecisionUsed) || d == nil || !rec.State.Decided() || rec.State.Finished() || rec.State.Commit() == d.Commit {
		return rec
	}
	t := *rec
	if t.State = fsm.Aborting; d.Commit {
		t.State = fsm.Committing
	}
	return &t
}

// bugVoteOfOther counts a vote PREPARED for the next branch as well.
func (tx *transaction) bugVoteOfOther(now time.Duration, i int, a twophase.PrepareResult) []twophase.Effect {
	next := (i + 1) % len(tx.calls)
	if !tx.l.sim.hasBug(VoteOfOther) || a.Vote != fsm.VotePrepared || tx.driver.Branch(next).Answer.Vote != fsm.VoteNone {
		return nil
	}
	return tx.driver.OnVote(now, next, a)
}

// bugAckAll counts one acknowledgement for all branches.
func (tx *transaction) bugAckAll(now time.Duration) (effects []twophase.Effect) {
	for i := range tx.calls {
		effects = append(effects, tx.driver.OnAck(now, i, fsm.SettledDone)...)
	}
	return effects
}
