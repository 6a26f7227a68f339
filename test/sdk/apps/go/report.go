package main

import (
	"encoding/json"
	"errors"
	"sync"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

// failure is the error of the step fail: a status.
type failure int

func (failure) Error() string { return "failed on purpose" }

// errThrown is passed to the framework, and answered with status 200.
var errThrown = errors.New("thrown on purpose")

type report struct {
	mu       sync.Mutex
	Results  []*string         `json:"results"`
	Runs     int               `json:"runs"`
	ID       string            `json:"id"`
	Pending  []string          `json:"pending"`
	OnePhase bool              `json:"one_phase"`
	Returned any               `json:"returned"`
	Error    map[string]string `json:"error,omitempty"`
}

func (r *report) change(f func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	f()
}

func (r *report) yield(results ...*string) {
	r.change(func() { r.Results = append(r.Results, results...) })
}

func (r *report) finish(result concordat.Result, err error) error {
	if err == nil {
		r.change(func() {
			r.ID = result.ID
			r.Pending = result.Pending
			r.OnePhase = result.OnePhase
			r.Returned = result.Results
		})
	}
	return err
}

func (r *report) fail(err error) {
	fields := map[string]string{"kind": kind(err), "message": err.Error()}
	if e, ok := errors.AsType[*concordat.Error](err); ok {
		fields["name"] = e.ErrorName
		fields["id"] = e.ID
		fields["code"] = e.Reason
	}
	r.change(func() { r.Error = fields })
}

func (r *report) encode() (text []byte) {
	r.change(func() { text, _ = json.Marshal(r) })
	return text
}

// kinds has the errors of the library. An error may wrap several; the first counts.
var kinds = []struct {
	err  error
	name string
}{
	{concordat.ErrOverloaded, "overloaded"}, {concordat.ErrUnknownOutcome, "unknown-outcome"}, {concordat.ErrAlreadyCommitted, "already-committed"}, {concordat.ErrAborted, "aborted"},
	{concordat.ErrRollbackOnly, "rollback-only"}, {concordat.ErrMissingReceipt, "missing-receipt"}, {concordat.ErrSecondCall, "second-call"},
	{concordat.ErrConflict, "conflict"}, {concordat.ErrNoTransaction, "no-transaction"},
}

func kind(err error) string {
	if err == nil {
		return "ok"
	}
	for _, k := range kinds {
		if errors.Is(err, k.err) {
			return k.name
		}
	}
	for ; err != nil; err = errors.Unwrap(err) { // errors.As would also convert a statement's error
		if _, ok := err.(*concordat.Error); ok {
			return "cluster"
		}
	}
	return "other"
}
