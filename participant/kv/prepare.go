package kv

import (
	"context"
	"errors"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// branch is the in-memory state of a prepared branch.
type branch struct {
	held  participant.PreparedBranch
	owner *LockOwner
}

// execution is work that was done in memory, under locks, and is not durable yet.
type execution struct {
	owner *LockOwner
	tail
	result []byte
	kept   bool // the branch is prepared and keeps its locks
}

// Prepare runs the Handler under locks and makes its changes durable in the journal.
func (s *Store) Prepare(ctx context.Context, w participant.Work) (participant.Vote, error) {
	s.locks.observe(w.Attempt)
	execute, err := s.mustExecute(w)
	switch {
	case err != nil:
		return participant.Vote{}, err
	case execute && w.Interactive:
		return voteForError(participant.ErrLost)
	case execute:
		return s.execute(ctx, w)
	}
	// Repeat, TakeOver and Reject need no locks, but must be rechecked in the committer (I2).
	return s.savePrepared(ctx, w, nil)
}

// mustExecute reports whether the journal requires w to be executed. It acquires no locks.
func (s *Store) mustExecute(w participant.Work) (execute bool, err error) {
	floor := s.db.Binding().Floor
	err = s.latest(func(tx storeTx) error {
		r, err := tx.record(w.ID)
		execute = r.entry.OnPrepare(w.Ref, floor).Step == participant.Execute
		return err
	})
	return execute, err
}

// execute runs the Handler and saves the result. It releases the locks unless the branch becomes prepared.
func (s *Store) execute(ctx context.Context, w participant.Work) (participant.Vote, error) {
	x := &execution{owner: NewLockOwner(w)}
	if deadline, ok := ctx.Deadline(); ok { // report a conflict early enough for the leader to retry
		x.owner.waitUntil = time.Now().Add(time.Until(deadline) * 3 / 4)
	}
	defer func() {
		if !x.kept {
			s.locks.Release(x.owner)
		}
	}()
	tx := &Tx{ctx: ctx, store: s, owner: x.owner, cells: map[string]*cell{}}
	result, err := s.options.Handler(tx, w.Payload)
	if tx.err != nil {
		err = tx.err
	}
	if err == nil && len(result) > fsm.MaxResultBytes {
		err = conditionf("the result is %d bytes, at most %d are allowed", len(result), fsm.MaxResultBytes)
	}
	if err != nil {
		return voteForError(err)
	}
	x.tail, x.result = tail{Redo: tx.redo(), Locks: s.locks.locksOf(x.owner)}, result
	tx.err = errTxEnded
	return s.savePrepared(ctx, w, x)
}

// savePrepared makes the vote durable. It calls OnPrepare inside the write that prepares the branch (P6). x is
// nil if the Handler did not run.
func (s *Store) savePrepared(ctx context.Context, w participant.Work, x *execution) (participant.Vote, error) {
	if ctx.Err() != nil {
		return participant.Aborted(pb.Reason_TIMEOUT, "the prepare budget expired before the branch could be made durable"), nil
	}
	var vote participant.Vote
	var synced func()
	apply := func(tx storeTx) error {
		r, err := tx.record(w.ID)
		if err != nil {
			return err
		}
		v := r.entry.OnPrepare(w.Ref, tx.Binding().Floor)
		switch v.Step {
		case participant.Execute:
			if x == nil { // Forget has dropped the reason to refuse since mustExecute
				return participant.Transient(errors.New("the journal changed during Prepare"))
			}
			vote = participant.Prepared(x.result)
			synced = func() { s.trackPrepared(w, x) }
			return tx.putRecord(w.ID, record{entry: v.Entry.Hold(w, x.result), tail: x.tail})
		case participant.Repeat:
			vote = participant.Prepared(r.entry.Held.Result)
			return nil
		case participant.TakeOver:
			vote = participant.Prepared(r.entry.Held.Result)
			r.entry = v.Entry.Inherit(w.Priority)
			held := *r.entry.Held
			synced = func() { s.takeOver(w, held) }
			return tx.putRecord(w.ID, r)
		}
		vote = participant.Aborted(v.Code, v.Reason)
		if !v.Store {
			return nil
		}
		r.entry = v.Entry
		return tx.putRecord(w.ID, r)
	}
	err := s.update(apply, func() {
		if synced != nil {
			synced()
		}
	})
	return vote, err
}

// trackPrepared adds a newly prepared branch to s.held. It runs in the committer.
func (s *Store) trackPrepared(w participant.Work, x *execution) {
	x.kept = true
	s.mu.Lock()
	defer s.mu.Unlock()
	s.held[w.ID] = &branch{owner: x.owner, held: participant.PreparedBranch{Ref: w.Ref, Priority: w.Priority, Since: time.Now(), Interactive: w.Interactive}}
}

// takeOver transfers the held branch to a newer attempt. It runs in the committer.
func (s *Store) takeOver(w participant.Work, held participant.HeldBranch) {
	s.mu.Lock()
	b := s.held[w.ID]
	b.held.Ref, b.held.Priority = w.Ref, held.Priority
	s.mu.Unlock()
	s.locks.SetPriority(b.owner, held.Priority, held.Attempt)
}
