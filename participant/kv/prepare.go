package kv

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/store"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Prepare runs Work under locks and makes its changes durable in the journal.
func (s *kvStore) Prepare(ctx context.Context, w participant.Work) (resource.Vote, error) {
	s.locks.observe(w.Attempt)
	execute, err := s.mustExecute(w)
	switch {
	case err != nil:
		return resource.Vote{}, err
	case execute:
		return s.execute(ctx, w)
	}
	// Repeat, TakeOver and Reject need no locks, but must be checked again inside the update (I2 in DESIGN.md).
	return s.savePrepared(ctx, w, nil, nil)
}

// mustExecute reports whether the journal requires w to be executed. It acquires no locks.
func (s *kvStore) mustExecute(w participant.Work) (execute bool, err error) {
	err = s.Latest(func(tx *store.Tx) error {
		r, err := tx.Record(w.ID)
		execute = r.Entry.OnPrepare(w.Ref, s.Binding().Floor).Step == resource.Execute
		return err
	})
	return execute, err
}

// execute runs Work and saves the result. It releases the locks unless the branch becomes prepared.
func (s *kvStore) execute(ctx context.Context, w participant.Work) (resource.Vote, error) {
	tx := &Tx{ctx: ctx, store: s, owner: newLockOwner(w.Ref, w.Priority), cells: map[string]*cell{}}
	if deadline, ok := ctx.Deadline(); ok { // report a conflict early enough for the leader to retry
		tx.owner.waitUntil = time.Now().Add(time.Until(deadline) * 3 / 4)
	}
	defer func() {
		if !tx.prepared {
			s.locks.release(tx.owner)
		}
	}()
	result, err := s.options.Work(ctx, tx, w)
	err = cmp.Or(tx.err, err)
	if err == nil && len(result) > fsm.MaxResultBytes {
		err = conditionf("the result is %d bytes, at most %d are allowed", len(result), fsm.MaxResultBytes)
	}
	if err != nil {
		return voteForError(err)
	}
	tx.err = errTxEnded
	return s.savePrepared(ctx, w, tx, result)
}

// savePrepared makes the vote durable. It calls OnPrepare inside the write that prepares the branch (P6). tx is
// nil if Work did not run.
func (s *kvStore) savePrepared(ctx context.Context, w participant.Work, tx *Tx, result []byte) (resource.Vote, error) {
	if ctx.Err() != nil {
		return resource.Aborted(pb.Reason_TIMEOUT, "the prepare budget expired before the branch could be made durable"), nil
	}
	branch := tx.encode()
	var v resource.PrepareVerdict
	apply := func(data *store.Tx, r *store.Record) (save bool, _ error) {
		switch v = r.Entry.OnPrepare(w.Ref, data.Floor()); {
		case v.Step == resource.Execute && tx == nil: // Forget has dropped the reason to refuse since mustExecute
			return false, participant.Transient(errors.New("the journal changed during Prepare"))
		case v.Step == resource.Execute:
			v.Entry = v.Entry.Hold(w, result)
			v.MustSave = true
			r.KV = branch
		case v.Step == resource.TakeOver:
			v.Entry = v.Entry.Inherit(w.Priority)
		}
		r.Entry = v.Entry
		return v.MustSave, nil
	}
	err := s.UpdateRecord(w.ID, apply, func() {
		switch v.Step {
		case resource.Execute:
			tx.prepared = true
			s.locks.keep(tx.owner)
		case resource.TakeOver:
			s.locks.takeOver(w.Ref, v.Entry.Held.Priority)
		}
	})
	if err != nil {
		return resource.Vote{}, err
	}
	return v.Vote(), nil
}

// voteForError converts Work's error to an ABORTED vote. It passes on transient errors and store failures.
func voteForError(err error) (resource.Vote, error) {
	if conflict, ok := errors.AsType[*conflictError](err); ok {
		return resource.Vote{Kind: pb.Vote_VOTE_ABORTED, Code: pb.Reason_CONFLICT, Message: conflict.Error(), BlockedBy: conflict.holder}, nil
	}
	if timeout, ok := errors.AsType[*lockTimeoutError](err); ok {
		return resource.Aborted(pb.Reason_TIMEOUT, timeout.Error()), nil
	}
	if refusal, ok := errors.AsType[*resource.Refusal](err); ok {
		return resource.Aborted(refusal.Code, refusal.Message), nil
	}
	if store.IsFatal(err) || errors.Is(err, store.ErrClosed) || participant.IsTransient(err) {
		return resource.Vote{}, err
	}
	return resource.Aborted(pb.Reason_FAILED, err.Error()), nil
}
