package concordat

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/request"
)

// submission is the body of a Submit, a Release or a Report.
type submission struct {
	ID          string            `json:"id,omitempty"`
	Run         string            `json:"run,omitempty"`
	Since       string            `json:"since,omitempty"`
	Wait        string            `json:"wait,omitempty"`
	Timeout     string            `json:"timeout,omitempty"`
	ChosenID    bool              `json:"chosen_id,omitempty"`
	Receipts    []string          `json:"receipts,omitempty"`
	OwnReceipts []string          `json:"own_receipts,omitempty"`
	Branches    []request.Payload `json:"branches,omitempty"`
	Held        bool              `json:"held,omitempty"`
	Report      *report           `json:"report,omitempty"`
	Participant string            `json:"participant,omitempty"` // only in a Release
}

// response is the response to a Submit, a Release, a Get or a Check.
type response struct {
	Outcome   string
	Heuristic string
	Reason    struct{ Code, Participant, Message string }
	Pending   []string
	Branches  []struct {
		Participant string
		Result      json.RawMessage
		Base64      json.RawMessage `json:"result_base64"`
	}

	// A Check has one of these.
	Free        bool
	Transaction *response
}

// heuristic reports whether a branch has not followed the outcome.
func (r *response) heuristic() bool { return r.Heuristic != "" && r.Heuristic != "HEURISTIC_NONE" }

// result returns what the application gets for the response.
func (r *response) result(id string) (Result, error) {
	result := Result{ID: id}
	if r.heuristic() {
		return result, &Error{ID: id, Reason: r.Heuristic, kind: ErrUnknownOutcome, Message: "the decision is " + r.Outcome +
			", but a branch was lost or settled by hand. Do not repeat the work; an operator must check the data: see 'concordat tx explain " + id + "'"}
	}
	switch r.Outcome {
	case "COMMIT":
	case "ABORT":
		return result, &Error{ID: id, Reason: r.Reason.Code, Participant: r.Reason.Participant, Message: r.Reason.Message, kind: ErrAborted}
	default:
		return result, &Error{ID: id, Message: "it is not decided yet", kind: ErrUnknownOutcome}
	}
	result.Committed = true
	if len(r.Pending) > 0 {
		result.Pending = r.Pending
	}
	for _, b := range r.Branches {
		if b.Result == nil {
			b.Result = b.Base64
		}
		if text := string(b.Result); text != "" && text != "null" && text != `""` {
			if result.Results == nil {
				result.Results = map[string]json.RawMessage{}
			}
			result.Results[b.Participant] = b.Result
		}
	}
	return result, nil
}

func participants(receipts []string) (names []string) {
	for _, receipt := range receipts {
		name, _, _ := strings.Cut(receipt, "=")
		names = append(names, name)
	}
	return names
}

// abandon rolls back a run that has sent no Submit.
func (t *transaction) abandon(ctx context.Context, st *status, r *request.Request) {
	r.Close()
	_ = r.Settle(false)
	if r.Summary().Exposed {
		t.release(ctx, st, r)
	}
}

// release gives up the run, and returns its outcome if that is certain. The tries go on after it has stopped waiting,
// or the locks would stay until the run's timeout.
func (t *transaction) release(ctx context.Context, st *status, r *request.Request) string {
	sum := r.Summary()
	receipts := slices.Concat(sum.Receipts, sum.Own)
	body := submission{Run: r.Run, Since: st.Index, Held: t.hold, Receipts: receipts[:min(len(receipts), request.MaxReceipts)]}
	if f := r.Failure(); f != nil {
		body.Participant = f.Participant()
	}
	release := &call{path: "/v1/transactions/" + t.id + ":release", body: &body}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 10*releaseWait)
	outcome := make(chan string, 1)
	go func() {
		defer cancel()
		var resp response
		err := t.do(ctx, st, release, &resp)
		if err != nil {
			resp.Outcome = ""
		}
		outcome <- resp.Outcome
	}()

	select {
	case o := <-outcome:
		return o
	case <-time.After(releaseWait):
		return ""
	}
}

// commit submits a prepared run. It follows the table "The end of a run" of docs/design/libraries/caller.md.
func (t *transaction) commit(ctx context.Context, st *status, r *request.Request) (_ Result, retry bool, _ error) {
	sum := r.Summary()
	if nothingToCommit := len(sum.Receipts)+len(sum.Own)+len(sum.Payloads) == 0; nothingToCommit {
		if sum.Exposed { // a call that has failed, here or in a service, may have left a branch
			t.release(ctx, st, r)
		}
		return Result{ID: t.id, Committed: true}, false, nil
	}

	body := t.submission(st, r)
	var resp response
	submit, err := t.submit(ctx, st, r, body, &resp)
	result := Result{ID: t.id}

	switch {
	case err == nil && resp.Outcome == "COMMIT":
		result, err := t.complete(ctx, st, r, body, &resp)
		return result, false, err
	case err == nil && resp.Outcome == "ABORT":
		_ = r.Settle(false)
		_, aborted := resp.result(t.id)
		// A logged ABORT uses up a chosen id, and after a heuristic outcome a part of the work may have committed.
		retry = resp.Reason.Code == "CONFLICT" && !t.chosen && !resp.heuristic()
		return result, retry, aborted
	case err == nil:
		err, submit.unanswered = &tryError{Message: "the response has no outcome"}, true
	case !submit.sent: // no node can decide to commit
		t.abandon(ctx, st, r)
		return result, false, err.asError(t.id, nil)
	}

	// A proxy may have repeated the Submit, and that copy may commit. So only the Release allows a rollback.
	aborted := false
	if body.Run != "" {
		switch t.release(ctx, st, r) {
		case "COMMIT":
			result, err := t.complete(ctx, st, r, body, nil)
			return result, false, err
		case "ABORT":
			_ = r.Settle(false)
			aborted = true
		}
	}
	if !aborted {
		r.TakeCallbacks() // none may run while a copy of the Submit could commit
	}

	if !aborted && submit.unanswered {
		return result, false, err.asError(t.id, ErrUnknownOutcome)
	}
	if err.Details.Action != "RETRY" {
		return result, false, err.asError(t.id, nil)
	}

	t.forget(st, "")
	if t.chosen && !t.submitted { // another call may have committed the id, and there may be no retry to find that out
		r.Close()
		if used := t.checkID(ctx, st); used != nil {
			return result, false, used
		}
	}
	return result, true, err.asError(t.id, ErrConflict)
}

// submission returns the body of a run's Submit.
func (t *transaction) submission(st *status, r *request.Request) *submission {
	sum := r.Summary()
	body := &submission{ID: t.id, Since: st.Index, Wait: "COMPLETED", ChosenID: t.chosen, Receipts: sum.Receipts, OwnReceipts: sum.Own, Branches: sum.Payloads}

	// With a chosen id, the run tells the cluster that this is not a repetition of another call with the same payloads.
	if sum.Exposed || t.chosen && !t.submitted {
		body.Run, body.Held, body.Report = r.Run, t.hold, t.report()
	}
	if t.submitted && t.timeout > 0 {
		body.Timeout = seconds(t.timeout)
	}
	return body
}

// seconds formats a duration for the cluster.
func seconds(d time.Duration) string { return fmt.Sprintf("%.3fs", d.Seconds()) }

// submit sends the Submit. While it is unanswered and being repeated, the client starts no run: each would leave
// prepared branches that nothing can decide.
// One with payloads may only be waiting for a vote, which must not stop the runs that do not need that participant.
func (t *transaction) submit(ctx context.Context, st *status, r *request.Request, body *submission, resp *response) (*call, *tryError) {
	var unblock func()
	submit := &call{path: "/v1/transactions", body: body}
	submit.repeated = func() {
		r.Close() // the rest of the application needs its connections
		if submit.unanswered && len(body.Branches) == 0 && unblock == nil {
			unblock = t.block()
		}
	}
	err := t.do(ctx, st, submit, resp)
	if unblock != nil {
		unblock()
	}
	return submit, err
}

// complete commits the caller's branches of a committed run, and waits for the others, so that the application can read
// its writes. resp is nil if only a Release has told the outcome.
func (t *transaction) complete(ctx context.Context, st *status, r *request.Request, body *submission, resp *response) (Result, error) {
	ownCommitted := r.Settle(true) == nil
	othersAwaited := resp != nil

	if !othersAwaited {
		resp = &response{Outcome: "COMMIT", Pending: participants(body.Receipts)}
		for _, b := range body.Branches {
			resp.Pending = append(resp.Pending, b.Participant)
		}
	}
	if !ownCommitted { // the agents do it, and the cluster waits for them unless the receipts are listed as the caller's own
		resp.Pending = append(resp.Pending, participants(body.OwnReceipts)...)
		body.Receipts, body.OwnReceipts = slices.Concat(body.Receipts, body.OwnReceipts), nil
	}

	// A repeated Submit only waits. If it fails, the transaction has still committed, and the result names what is pending.
	if !ownCommitted || !othersAwaited {
		ctx, cancel := context.WithTimeout(ctx, tryTimeout)
		defer cancel()

		var second response
		if t.do(ctx, st, &call{path: "/v1/transactions", body: body}, &second) == nil && second.Outcome == "COMMIT" {
			resp = &second
		}
	}

	slices.Sort(resp.Pending)
	resp.Pending = slices.Compact(resp.Pending)
	return resp.result(t.id)
}
