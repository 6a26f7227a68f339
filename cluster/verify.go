package cluster

import (
	"context"
	"fmt"
	"time"

	"github.com/hashicorp/raft"
)

// VerifyLeader returns nil if, after the call began, a majority confirmed that
// this node leads, in the term of its running leadership. What View shows
// afterwards includes everything that was acknowledged before the call.
func (r *Replica) VerifyLeader(ctx context.Context) error {
	called := time.Now()
	led, ok := r.leadership.current()
	if !ok {
		return fmt.Errorf("verify leadership: %w", ErrNotLeading)
	}
	// Callers wait for each other, and the first one's round is for all that called before it began.
	select {
	case r.verifying <- struct{}{}:
		defer func() { <-r.verifying }()
	case <-ctx.Done():
		return fmt.Errorf("verify leadership: %w", ctx.Err())
	}
	if !r.verified.After(called) {
		began := time.Now()
		if err := r.verify(ctx, led.Term, began); err != nil {
			return fmt.Errorf("verify leadership: %w", err)
		}
		r.verified = began
	}
	// Leadership lost and won again has a term whose barrier has not passed.
	if r.raft.Load().CurrentTerm() != led.Term {
		return fmt.Errorf("verify leadership: %w", ErrNotLeading)
	}
	return nil
}

// verify asks the followers until a majority has answered a question asked
// after began. Each of Raft's rounds uses up at least one older answer, and
// few are ever under way, so this ends.
func (r *Replica) verify(ctx context.Context, term uint64, began time.Time) error {
	for {
		running := r.raft.Load()
		err := r.await(ctx, func() error { return running.VerifyLeader().Error() })
		switch {
		case err != nil:
			return err
		case running.CurrentTerm() != term: // lost and won again
			return ErrNotLeading
		case r.followedSince(term, began):
			return nil
		}
	}
}

// followedSince reports whether a majority said after t that it follows this node.
func (r *Replica) followedSince(term uint64, t time.Time) bool {
	members, yes := r.members(), 0
	for _, p := range members {
		if p.ID == r.cfg.NodeID || r.trans.LastAck(raft.ServerID(p.ID), term).After(t) {
			yes++
		}
	}
	return yes >= len(members)/2+1
}
