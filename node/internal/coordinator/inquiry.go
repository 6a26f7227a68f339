package coordinator

import (
	"context"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Inquire returns the leader's view of each branch's attempt, and the floor. ok is false if this node may not
// answer as leader: it could not verify its leadership, or has not yet checked its log against the participant's
// fence.
func (l *Leadership) Inquire(ctx context.Context, participant string, branches []*pb.BranchRef) (views []twophase.LeaderView, floor fsm.Attempt, ok bool) {
	if !l.mayAnswer(participant) || l.Verify(ctx) != nil {
		return nil, fsm.Attempt{}, false
	}
	floor = l.attempts.Floor()
	views = make([]twophase.LeaderView, len(branches))
	unknownBelow := l.disputedBelow()
	if l.historyUnchecked() {
		unknownBelow = fsm.Attempt{Generation: l.generation, Term: l.Term}
	}
	for i, b := range branches {
		attempt := rpc.AttemptFrom(b.GetAttempt())
		if attempt.Generation == l.generation && attempt.Less(unknownBelow) {
			continue // with an empty view, an attempt that is not in the log gets no answer
		}
		views[i] = l.attempts.View(attempt)
	}
	return views, floor, true
}

// mayAnswer reports whether the leader has checked its log against the fence of a participant (P14). A removed
// participant is not probed.
func (l *Leadership) mayAnswer(participant string) bool {
	p := l.participant(participant)
	return p != nil && !p.Detached() && p.Quarantine == nil && (p.State == fsm.ParticipantRemoved || l.client(participant).compared.Load())
}
