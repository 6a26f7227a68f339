package history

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
func (h *Checker) Inquire(ctx context.Context, participant string, branches []*pb.BranchRef) (views []twophase.LeaderView, floor fsm.Attempt, ok bool) {
	if !h.MayAnswer(participant) || h.State.Verify(ctx) != nil {
		return nil, fsm.Attempt{}, false
	}
	floor = h.State.Attempts.Floor()
	views = make([]twophase.LeaderView, len(branches))
	unknownBelow := h.disputedBelow()
	if h.Unchecked() {
		unknownBelow = fsm.Attempt{Generation: h.State.Generation, Term: h.State.Term}
	}
	for i, b := range branches {
		attempt := rpc.AttemptFrom(b.GetAttempt())
		if attempt.Generation == h.State.Generation && attempt.Less(unknownBelow) {
			continue // with an empty view, an attempt that is not in the log gets no answer
		}
		views[i] = h.State.Attempts.View(attempt)
	}
	return views, floor, true
}

// MayAnswer reports whether the leader has checked its log against the fence of a participant (P14). A removed
// participant is not probed.
func (h *Checker) MayAnswer(participant string) bool {
	p := h.State.Participant(participant)
	return p != nil && !p.Detached() && p.Quarantine == nil && (p.State == fsm.ParticipantRemoved || h.Clients.Get(participant).Compared())
}

// disputedBelow returns the attempt below which a quarantined participant says that the log is incomplete, or zero.
func (h *Checker) disputedBelow() (below fsm.Attempt) {
	for _, p := range h.State.Registered() {
		if p.Quarantine != nil && below.Less(p.Quarantine.Since) {
			below = p.Quarantine.Since
		}
	}
	return below
}
