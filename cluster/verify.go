package cluster

import (
	"context"
	"fmt"
	"time"
)

// VerifyLeader returns nil if a majority confirmed this node's current leadership after the call started. A
// later View then includes every command that was acknowledged before the call.
func (r *Replica) VerifyLeader(ctx context.Context) error {
	called := time.Now()
	current := r.leading.Load()
	if current == nil {
		return fmt.Errorf("verify leadership: %w", ErrNotLeading)
	}
	// One round runs at a time. It also serves all callers that arrived before it started.
	select {
	case r.verifying <- struct{}{}:
		defer func() { <-r.verifying }()
	case <-ctx.Done():
		return fmt.Errorf("verify leadership: %w", ctx.Err())
	}
	if !r.verified.After(called) {
		start := time.Now()
		if err := r.verify(ctx, current.Term, start); err != nil {
			return fmt.Errorf("verify leadership: %w", err)
		}
		r.verified = start
	}
	// If the node lost and regained leadership, the new term may not have passed its barrier.
	if r.raft.Load().CurrentTerm() != current.Term {
		return fmt.Errorf("verify leadership: %w", ErrNotLeading)
	}
	return nil
}

// verify repeats Raft's check until a majority has acknowledged a request sent after start. It terminates
// because each round consumes at least one of the few older responses in flight. Raft also counts learners; if
// only they respond, the rounds end with the leader's lease.
func (r *Replica) verify(ctx context.Context, term uint64, start time.Time) error {
	r.health.verifications.Begin()
	defer r.health.verifications.End()

	for {
		running := r.raft.Load()
		err := r.await(ctx, func() error { return running.VerifyLeader().Error() })
		switch {
		case err != nil:
			return err
		case running.CurrentTerm() != term: // leadership was lost and regained
			return ErrNotLeading
		case r.quorumAckedSince(term, start):
			return nil
		}
	}
}

// quorumAckedSince reports whether a majority of the voters acknowledged a request sent after t.
func (r *Replica) quorumAckedSince(term uint64, t time.Time) bool {
	voters := r.voters()
	acks := 0
	for _, m := range voters {
		if m.ID == r.cfg.NodeID || r.trans.Progress(m.memberID(), term).Sent.After(t) {
			acks++
		}
	}
	return acks >= len(voters)/2+1
}
