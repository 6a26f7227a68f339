package kv

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/store"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/interactive"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	maxOpenBranches = 1024
	// maxLockWait is how long after its start a call of Do may wait for locks (H8).
	maxLockWait = time.Second
)

var _ participant.Interactive = (*Store)(nil)

// Do calls fn in a transaction. If fn returns an error, Do undoes its changes and returns that error. After a lock
// conflict it returns a *participant.Refusal with the code CONFLICT.
//
// If ctx carries an interactive transaction, fn joins it: it sees the earlier changes of that transaction, and its
// own commit with it. The Store must be served (participant.Serve). Otherwise the changes are durable when Do
// returns, and Do calls fn again after conflicts, for up to a second.
//
// fn must have no effects outside tx, and must not wait for another call of Do.
func (s *Store) Do(ctx context.Context, fn func(tx *Tx) error) error {
	if interactive.FromContext(ctx) != nil {
		return s.open.Do(ctx, participant.Operation{Local: func(x participant.Session) error { return fn(x.(*session).tx) }})
	}
	name := fmt.Sprintf("(local %012d)", s.locals.Add(1)) // wait-die orders local transactions by name
	for start := time.Now(); ; {
		err := s.doLocal(ctx, name, fn)
		r, refused := errors.AsType[*participant.Refusal](err)
		if !refused || r.Code != pb.Reason_CONFLICT || time.Since(start) >= maxLockWait || participant.Sleep(ctx, time.Millisecond) != nil {
			return err
		}
	}
}

// doLocal runs fn and commits. It has the highest priority, so it waits for branches instead of failing.
func (s *Store) doLocal(ctx context.Context, name string, fn func(tx *Tx) error) error {
	x := s.newSession(name, 0)
	defer x.Close()
	if err := x.Run(ctx, func() error { return fn(x.tx) }); err != nil {
		return err
	}
	redo := x.tx.redo()
	if len(redo) == 0 {
		return nil
	}
	return s.db.Update(func(tx *store.Tx) error { return applyRedo(tx, redo) }, nil)
}

// OpenBranches implements participant.Interactive.
func (s *Store) OpenBranches() *participant.OpenBranches { return s.open }

// Begin implements participant.Interactive. Applications call Do.
func (s *Store) Begin(_ context.Context, t interactive.Transaction) (participant.Session, error) {
	if entry, err := s.entry(t.ID); err != nil {
		return nil, operationError(err)
	} else if !entry.IsZero() {
		return nil, participant.ErrInUse
	}
	return s.newSession(t.ID, t.Priority), nil
}

// session holds the locks and the changes of an open branch or a local transaction, in memory.
type session struct {
	execution
	tx *Tx // of the running or the last successful operation
}

// newSession returns a session whose priority has term 0. So it is older than all submitted branches, which the
// leader can retry without their callers (H8).
func (s *Store) newSession(id string, priority uint64) *session {
	owner := NewLockOwner(participant.Work{Ref: participant.Ref{ID: id}, Priority: rpc.Attempt{Sequence: priority}})
	return &session{execution{owner: owner}, &Tx{store: s}}
}

// Run gives the operation a copy of the changes, and keeps the copy if it succeeds. Locks stay in either case.
func (x *session) Run(ctx context.Context, operation func() error) error {
	before := x.tx
	tx := &Tx{ctx: ctx, store: before.store, owner: x.owner, cells: make(map[string]*cell, len(before.cells)), bytes: before.bytes}
	for key, c := range before.cells {
		tx.cells[key] = new(*c)
	}
	x.tx, x.owner.waitUntil = tx, time.Now().Add(maxLockWait)
	err := operation()
	// The operation may replace a failed condition by its own error, but must not hide a conflict.
	if _, refused := errors.AsType[*participant.Refusal](tx.err); tx.err != nil && (err == nil || !refused) {
		err = operationError(tx.err)
	}
	if tx.err = errTxEnded; err != nil {
		x.tx = before
	}
	return err
}

// operationError marks the errors after which the transaction should run again.
func operationError(err error) error {
	if _, conflict := errors.AsType[*conflictError](err); conflict {
		return participant.Conflict("%v", err)
	}
	if store.IsFatal(err) || errors.Is(err, store.ErrClosed) {
		return participant.Abort(pb.Reason_LOST, "%v", err)
	}
	return err
}

func (x *session) Prepare(ctx context.Context, w participant.Work) (participant.Vote, error) {
	s := x.tx.store
	s.locks.observe(w.Attempt)
	s.locks.SetPriority(x.owner, w.Priority, w.Attempt) // it needs no more locks, so open branches may wait for it
	x.tail = tail{Redo: x.tx.redo(), Locks: s.locks.locksOf(x.owner)}
	return s.savePrepared(ctx, w, &x.execution)
}

func (x *session) Close() {
	if !x.kept {
		x.tx.store.locks.Release(x.owner)
	}
}

// Waiters implements participant.Interactive. It returns transaction ids, and "(read)" for plain reads.
func (s *Store) Waiters(_ context.Context, sessions []participant.Session) (waiters [][]string, _ error) {
	for _, x := range sessions {
		waiters = append(waiters, s.locks.waiters(x.(*session).owner))
	}
	return waiters, nil
}

// waiters returns the names of the requests and reads that wait for a key of o.
func (t *LockTable) waiters(o *LockOwner) (names []string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for key, mode := range o.held {
		for _, r := range t.keys[key].queue {
			if r.owner != o {
				names = append(names, r.owner.txn)
			}
		}
		if mode == Exclusive && len(t.keys[key].reads) > 0 {
			names = append(names, "(read)")
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}
