package request

import (
	"cmp"
	"errors"
)

// An effect is a call, a payload or a callback: work that the rollback to a savepoint does not undo.
// The request's mutex guards it.
type effect struct {
	hasBranches bool // the run would commit something for it
	rolledBack  bool // a local transaction or savepoint around it was rolled back

	result      callResult // of a call
	undelivered error      // why the application has not got the response of that call, or nil

	callback   func()
	onRollback bool   // the callback comes from AfterRollback
	goroutine  string // that has added the callback
}

func (e *effect) wouldCommitAlone() bool { return e.hasBranches && e.rolledBack }

func (e *effect) wouldCommitUnnoticed() bool { return e.hasBranches && e.undelivered != nil }

// addEffect needs mu. A context does not say which local transaction its code belongs to, and a transaction may span
// goroutines. So an effect counts as inside all that are open, which at worst fails a run that could have committed.
func (r *Request) addEffect(e *effect) {
	r.effects = append(r.effects, e)
}

func (r *Request) effectCount() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.effects)
}

// rollBackEffects marks the request's effects from an index on.
func (tx *Tx) rollBackEffects(from int) {
	// A rollback is the usual end of a read-only transaction, and is no sign of a failure.
	if tx.readOnly || tx.implicit {
		return
	}

	r := tx.Request
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, e := range r.effects[from:] {
		// Another goroutine's callback may or may not belong to tx. Neither dropping nor running it is surely right.
		if e.callback != nil && !e.rolledBack && e.goroutine != tx.goroutine {
			r.veto = cmp.Or(r.veto, overlap("one was rolled back after another goroutine had called AfterCommit or AfterRollback"))
		}
		e.rolledBack = true
	}
}

// AddPayload adds a branch to the Submit.
func (r *Request) AddPayload(p Payload) error {
	if r.inService() {
		return errors.New("concordat: a service cannot add a payload; call AddBranch in the function of Client.Transaction")
	}
	return r.change(func() error {
		r.sum.Payloads = append(r.sum.Payloads, p)
		r.addEffect(&effect{hasBranches: true})
		return nil
	})
}
