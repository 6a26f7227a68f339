package request

import "slices"

// AfterCommit adds a callback for the case that the work at this point of the request commits.
func (r *Request) AfterCommit(f func()) error { return r.addCallback(f, false) }

// AfterRollback adds a callback for the case that it does not.
func (r *Request) AfterRollback(f func()) error { return r.addCallback(f, true) }

func (r *Request) addCallback(f func(), onRollback bool) error {
	return r.change(func() error {
		r.addEffect(&effect{callback: f, onRollback: onRollback, goroutine: goroutineID()})
		return nil
	})
}

// awaitsOutcome reports whether e is a callback that may still run.
func (e *effect) awaitsOutcome() bool { return e.callback != nil && (e.onRollback || !e.rolledBack) }

func (r *Request) hasCallbacks() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.ContainsFunc(r.effects, (*effect).awaitsOutcome)
}

// Callbacks wait for an outcome. They have one owner at a time: a request, a step of a hold, or a watch.
type Callbacks []effect

// TakeCallbacks removes the request's callbacks, so that each runs at most once.
func (r *Request) TakeCallbacks() (callbacks Callbacks) {
	r.mu.Lock()
	defer r.mu.Unlock()

	for _, e := range r.effects {
		if e.awaitsOutcome() {
			callbacks = append(callbacks, *e)
			e.callback = nil
		}
	}
	return callbacks
}

// Run calls those that fit the outcome, in order. What a local transaction has rolled back stays so after a commit.
func (c Callbacks) Run(committed bool) {
	for _, e := range c {
		if undone := !committed || e.rolledBack; undone == e.onRollback {
			e.callback()
		}
	}
}
