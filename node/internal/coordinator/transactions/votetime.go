package transactions

import (
	"time"

	"github.com/concordat-tx/concordat/node/internal/coordinator/reports"
)

// voteTimer adds up the time between asking a branch to prepare and its vote, over all calls and attempts. Its times
// are ages of the transaction.
type voteTimer struct {
	isRunning        bool
	startedAt, total time.Duration
}

func (v *voteTimer) start(age time.Duration) {
	if !v.isRunning {
		v.isRunning, v.startedAt = true, age
	}
}

func (v *voteTimer) stop(age time.Duration) {
	if v.isRunning {
		v.isRunning = false
		v.total += age - v.startedAt
	}
}

// slowestVote returns the participant for whose vote t has waited longest.
func (t *transaction) slowestVote() (slowest reports.Vote) {
	for i, b := range t.handler.branches {
		if b.vote.total > slowest.Waited {
			slowest = reports.Vote{Participant: t.participants[i].Name, Waited: b.vote.total}
		}
	}
	return slowest
}
