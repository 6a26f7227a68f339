package replicated

import (
	"context"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
)

// State is the replicated state as the leader of one term and generation uses it. Its fields never change, and it is
// safe for concurrent use.
type State struct {
	Replica *cluster.Replica
	// Ctx ends with the leadership, which began at Start.
	Ctx   context.Context
	Start time.Time

	ClusterID     string
	ClusterDigest string // stands for ClusterID in the names of application branches
	Generation    uint32
	Term          uint64
	Continued     bool // this process has led in the same term before

	Attempts *twophase.Attempts
}

// New returns the State of a leadership that lasts until ctx ends, and the unfinished records, which the leader must
// resume (P9). last is the last attempt that this process has allocated.
func New(ctx context.Context, replica *cluster.Replica, won cluster.Leadership, last fsm.Attempt) (_ *State, unfinished []*fsm.Txn) {
	s := &State{Replica: replica, Ctx: ctx, Start: time.Now(), Term: won.Term, Continued: won.Continued}

	var newest fsm.Attempt
	replica.View(func(m *fsm.Machine) {
		s.ClusterID = m.ClusterID()
		s.Generation = m.Generation()
		unfinished = m.Unfinished()
		newest = m.NewestBegun(s.Generation, s.Term)
	})
	s.ClusterDigest = receipt.Digest(s.ClusterID)

	if last.Generation != s.Generation || last.Term != s.Term {
		last = fsm.Attempt{Generation: s.Generation, Term: s.Term}
	}
	current := slices.DeleteFunc(slices.Clone(unfinished), s.Older) // older generations do not hold back the floor
	s.Attempts = twophase.NewAttempts(last, newest.Sequence, current)
	return s, unfinished
}

// Now returns the monotonic time since the leadership started. It is never 0, which means "not scheduled".
func (s *State) Now() time.Duration { return time.Since(s.Start) + 1 }

// Propose logs a command and waits for its result. It converts a failure or rejection to a client error.
func (s *State) Propose(ctx context.Context, id string, c *fsmpb.Command) (fsm.Result, error) {
	r, err := s.Replica.Propose(ctx, c)
	switch {
	case err != nil && !cluster.NotApplied(err):
		return r, rpc.TxnErrorf(id, rpc.ReasonOutcomeUnknown, "it is not known whether the command was applied; run it again: %w", err)
	case err != nil:
		return r, ProposeError(err, id)
	case r.Rejection != nil:
		return r, RejectionError(r.Rejection, id)
	}
	return r, nil
}

// Verify confirms with a quorum that this node still leads, and otherwise returns NOT_LEADER. It must precede any
// response that would be wrong if a newer leader existed (P7).
func (s *State) Verify(ctx context.Context) error {
	if err := s.Replica.VerifyLeader(ctx); err != nil || s.Ctx.Err() != nil {
		return NotLeader(s.Replica)
	}
	return nil
}
