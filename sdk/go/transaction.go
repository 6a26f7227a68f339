package concordat

import (
	"cmp"
	"context"
	cryptorand "crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/request"
)

const (
	defaultDeadline = 30 * time.Second
	maxRepeatedCall = 3 // runs that are repeated because a proxy may have repeated a call (L3)
)

// A Branch is the work of one participant, as a payload that the participant prepares.
type Branch struct {
	// Participant is the registered name.
	Participant string
	// Payload is encoded by [json.Marshal], to at most 64 KiB. Use a [json.RawMessage] for JSON text.
	Payload any
}

// Result describes a transaction. After an error, only ID is set.
type Result struct {
	// ID is the id of the transaction, or of its last run.
	ID string
	// Committed is true unless there is an error, or the function has joined a run that has not ended yet.
	Committed bool
	// Pending names the participants that have not applied the commit yet, so that a read there may not see it.
	// They will apply it.
	Pending []string
	// Results has the result of each payload that returned one, by participant. One that is not JSON is a string in base64.
	Results map[string]json.RawMessage
}

// An Option configures one transaction.
type Option func(*transaction)

// WithID chooses the transaction's id, so that it commits at most once however often it is called, for as long as the
// cluster remembers the id (an hour by default). An id has 1 to 48 of [A-Za-z0-9._-], and starts with the prefix of the
// client's grant. An abort that the cluster has logged uses up the id; an error of the function does not.
func WithID(id string) Option { return func(t *transaction) { t.id, t.chosen = id, true } }

// WithTimeout limits each run, and with it how long a caller that dies can keep locks. The default is 10 s, and the
// maximum 60 s. For [Client.Submit] it limits the time for voting: 50 ms to 60 s, 5 s by default.
func WithTimeout(d time.Duration) Option { return func(t *transaction) { t.timeout = d } }

// transaction is one call of Transaction or Submit.
type transaction struct {
	*Client
	id        string
	chosen    bool
	timeout   time.Duration
	submitted bool // it has only payloads

	begun         time.Time
	runs          int
	repeatedCalls int
}

// submission is the body of a Submit or a Release.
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
}

// response is the response to a Submit, a Release or a Get.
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

// Transaction calls f, and commits all that f has done with its context, or nothing: statements on wrapped pools, calls
// through [Transport], and the payloads of [AddBranch]. It returns when every branch is committed, so the next read
// sees it, or after about 5 s with [Result.Pending].
//
// If f returns an error or panics, all is rolled back, and Transaction returns that error or panics too. After a lock
// conflict it rolls back and calls f again, until the deadline of ctx, or for 30 s if it has none. So f must have no
// other effects; see [AfterCommit]. All other errors are an [*Error], which wraps the error of f if there was one.
//
// If ctx belongs to a run already, f joins that run, and an error of f makes it fail with [ErrRollbackOnly].
func (c *Client) Transaction(ctx context.Context, f func(ctx context.Context) error, options ...Option) (Result, error) {
	t := &transaction{Client: c}
	for _, option := range options {
		option(t)
	}
	if r := request.From(ctx); r != nil {
		return Result{ID: r.ID}, t.join(ctx, r, f)
	}
	return t.repeat(ctx, f)
}

// Submit commits the payloads of 1 to 64 participants, or none of them. It repeats the request at other nodes until the
// deadline of ctx, or for 30 s if it has none. If a participant rejects its payload, the error is [ErrAborted].
// A repeated call [WithID] and the same payloads returns the first outcome.
//
// Inside a run it is an error, because it would commit alone: use [AddBranch], or a [Local] context.
func (c *Client) Submit(ctx context.Context, branches []Branch, options ...Option) (Result, error) {
	switch {
	case request.From(ctx) != nil:
		return Result{}, &Error{Message: "Submit inside a run would commit alone; use AddBranch, or a context of concordat.Local"}
	case len(branches) == 0:
		return Result{}, &Error{Reason: "INVALID_ARGUMENT", Message: "Submit needs 1 to 64 branches, got none"}
	}
	t := &transaction{Client: c, submitted: true}
	for _, option := range options {
		option(t)
	}
	return t.repeat(ctx, func(ctx context.Context) error {
		for _, branch := range branches {
			if err := AddBranch(ctx, branch); err != nil {
				return err
			}
		}
		return nil
	})
}

// Get returns the result of a committed transaction. Otherwise the error is [ErrAborted], [ErrUnknownOutcome] while it
// is undecided, [ErrNotFound], or says why the cluster did not answer until the deadline of ctx, or for 30 s.
// The cluster logs no run that was rolled back before its commit, and none that only read.
func (c *Client) Get(ctx context.Context, id string) (Result, error) {
	if !request.ValidID(id) {
		return Result{ID: id}, invalidID(id)
	}
	ctx, cancel := withDeadline(ctx, defaultDeadline)
	defer cancel()
	st, notReady := c.ready(ctx)
	if notReady != nil {
		notReady.ID = id
		return Result{ID: id}, notReady
	}
	var resp response
	switch err := c.do(ctx, st, &call{path: "/v1/transactions/" + id}, &resp); {
	case err == nil:
		return resp.result(id)
	case err.reason() == "NOT_FOUND":
		return Result{ID: id}, err.asError(id, ErrNotFound)
	case err.reason() == "MAY_HAVE_COMMITTED":
		return Result{ID: id}, err.asError(id, ErrUnknownOutcome)
	default:
		return Result{ID: id}, err.asError(id, nil)
	}
}

func invalidID(id string) error {
	return &Error{Reason: "INVALID_ARGUMENT", Message: fmt.Sprintf("an id must be 1 to 48 of [A-Za-z0-9._-], not only dots; got %.64q", id)}
}

// withDeadline gives ctx a deadline if it has none.
func withDeadline(ctx context.Context, d time.Duration) (context.Context, func()) {
	if _, ok := ctx.Deadline(); ok {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, d)
}

// random returns n characters of [a-z2-7].
func random(n int) string {
	const alphabet = "abcdefghijklmnopqrstuvwxyz234567"
	text := make([]byte, n)
	if _, err := cryptorand.Read(text); err != nil {
		panic(err) // as crypto/rand itself does since Go 1.24
	}
	for i := range text {
		text[i] = alphabet[text[i]%32]
	}
	return string(text)
}

// join runs f as a part of the request r.
func (t *transaction) join(ctx context.Context, r *request.Request, f func(context.Context) error) (err error) {
	if err := r.Err(); err != nil {
		return err
	}
	err = errors.New("it panicked")
	defer func() {
		if err != nil && r.Failure() == nil {
			_ = r.Fail(request.RollbackOnly("the function of a nested Transaction failed", err))
		}
	}()
	if t.chosen && t.id != r.ID {
		return &Error{ID: r.ID, Message: "a nested Transaction joins the run, so it cannot have the id " + t.id + "; remove WithID, or use a context of concordat.Local"}
	}
	return f(ctx)
}

// repeat runs f until a run has an outcome that another run would not change.
func (t *transaction) repeat(ctx context.Context, f func(context.Context) error) (Result, error) {
	switch {
	case t.chosen && !request.ValidID(t.id):
		return Result{}, invalidID(t.id)
	case t.timeout < 0 || t.timeout > request.MaxTimeout:
		return Result{}, &Error{Reason: "INVALID_ARGUMENT", Message: fmt.Sprintf("WithTimeout must be 0 to 60s, got %v", t.timeout)}
	}
	ctx, cancel := withDeadline(ctx, max(defaultDeadline, t.timeout+tryTimeout))
	defer cancel()
	t.begun = time.Now()
	var cause *Error // of the last run that ended by itself
	for ; ; t.runs++ {
		result, again, err := t.run(ctx, f)
		if again {
			cause = err.(*Error)
			if request.Sleep(ctx, rand.N(min(250*time.Millisecond<<min(t.runs, 3), 2*time.Second))) {
				continue
			}
		} else if err == nil || cause == nil || !over(ctx) || !interrupted(err) {
			return result, err
		}
		return Result{ID: cause.ID}, cause.because(cmp.Or(ctx.Err(), context.DeadlineExceeded))
	}
}

// over reports whether ctx has ended, even if its timer has not fired yet.
func over(ctx context.Context) bool {
	deadline, _ := ctx.Deadline()
	return ctx.Err() != nil || !time.Now().Before(deadline)
}

// interrupted reports whether the end of the context may be all that err says.
func interrupted(err error) bool {
	return !slices.ContainsFunc([]error{ErrUnknownOutcome, ErrAlreadyCommitted, ErrAborted, ErrMissingReceipt}, func(kind error) bool { return errors.Is(err, kind) })
}

// run is one run. If again is true, the error is an *Error, and another run may succeed.
func (t *transaction) run(ctx context.Context, f func(context.Context) error) (_ Result, again bool, _ error) {
	st, notReady := t.ready(ctx)
	if notReady != nil {
		notReady.ID = t.id
		return Result{ID: t.id}, false, notReady
	}
	if !t.chosen {
		t.id = st.IDPrefix + random(20)
	} else if !t.submitted {
		if err := t.checkID(ctx, st); err != nil {
			return Result{ID: t.id}, false, err
		}
	}
	deadline, _ := ctx.Deadline()
	timeout := min(cmp.Or(t.timeout, request.DefaultTimeout), time.Until(deadline))
	var firstWait time.Duration
	t.mu.Lock()
	if t.runs == 0 && time.Now().After(t.parallelUntil) {
		firstWait = timeout / 4
	}
	t.mu.Unlock()
	r := request.Start(ctx, t.id, random(15), t.begun, timeout, firstWait, t.sawParallelCalls)
	defer r.Close()
	if again, err := t.work(ctx, st, r, f); err != nil {
		return Result{ID: t.id}, again, err
	}
	result, again, err := t.commit(ctx, st, r)
	if err == nil {
		r.Close()
		for _, callback := range r.Summary().Callbacks {
			callback()
		}
	}
	return result, again, err
}

func (c *Client) sawParallelCalls() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.parallelUntil = time.Now().Add(10 * time.Second)
}

// checkID returns nil if the chosen id is free (L10).
func (t *transaction) checkID(ctx context.Context, st *status) error {
	for tries := 0; ; tries++ {
		var resp response
		switch err := t.do(ctx, st, &call{path: "/v1/transactions/" + t.id}, &resp); {
		case err.reason() == "NOT_FOUND", err.reason() == "MAY_HAVE_COMMITTED" && err.Details.PreparedAt == "":
			return nil
		case err.reason() == "MAY_HAVE_COMMITTED", err != nil && tries > 0:
			return err.asError(t.id, ErrUnknownOutcome)
		case err != nil:
			return err.asError(t.id, nil)
		case resp.Outcome == "COMMIT" && !resp.heuristic():
			return &Error{ID: t.id, Message: "another call has committed it", kind: ErrAlreadyCommitted}
		case resp.Outcome == "ABORT", resp.heuristic(), !pause(ctx, tries):
			_, err := resp.result(t.id)
			return err
		}
	}
}

// work calls f and prepares. After an error or a panic, it rolls back the whole run.
func (t *transaction) work(ctx context.Context, st *status, r *request.Request, f func(context.Context) error) (again bool, err error) {
	prepared := false
	defer func() {
		if !prepared {
			t.abandon(ctx, st, r)
		}
	}()
	own := f(r.Context())
	if own == nil {
		if err = r.Prepare(); err == nil {
			prepared = true
			return false, nil
		}
	}
	if failure := r.Failure(); failure != nil {
		again = failure.Kind == ErrConflict
		if failure.Kind == ErrSecondCall && t.repeatedCalls < maxRepeatedCall && !slices.Contains(participants(r.Summary().Receipts), failure.Participant) {
			t.repeatedCalls, again = t.repeatedCalls+1, true
		}
		return again, (&Error{ID: t.id, Participant: failure.Participant, Message: failure.Message, kind: failure.Kind}).because(failure.Cause).because(own)
	}
	if r.Remaining() <= 0 && !over(ctx) {
		message := fmt.Sprintf("the run took longer than its timeout of %v and was rolled back; raise it with WithTimeout, to at most 60s", cmp.Or(t.timeout, request.DefaultTimeout))
		return false, (&Error{ID: t.id, Message: message}).because(context.DeadlineExceeded).because(own)
	}
	if own != nil {
		return false, own
	}
	return false, (&Error{ID: t.id}).because(err)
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
	r.Settle(false)
	if r.Summary().Exposed {
		t.release(ctx, st, r)
	}
}

// release gives up the run, and returns its outcome if that is certain. The tries go on after it has stopped waiting,
// or the locks would stay until the run's timeout.
func (t *transaction) release(ctx context.Context, st *status, r *request.Request) string {
	sum := r.Summary()
	receipts := slices.Concat(sum.Receipts, sum.Own)
	body := submission{Run: r.Run, Since: st.Index, Receipts: receipts[:min(len(receipts), request.MaxReceipts)]}
	release := &call{path: "/v1/transactions/" + t.id + ":release", body: &body}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 10*releaseWait)
	outcome := make(chan string, 1)
	go func() {
		defer cancel()
		var resp response
		err := t.do(ctx, st, release, &resp)
		if err != nil && err.rejected() && len(body.Receipts) > 0 { // one bad receipt must not keep the locks of the others
			body.Receipts = nil
			err = t.do(ctx, st, release, &resp)
		}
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

// commit submits a prepared run. It follows the table "The end of a run" of sdk/README.md.
func (t *transaction) commit(ctx context.Context, st *status, r *request.Request) (_ Result, again bool, _ error) {
	sum := r.Summary()
	body := &submission{ID: t.id, Since: st.Index, Wait: "COMPLETED", ChosenID: t.chosen, Receipts: sum.Receipts, OwnReceipts: sum.Own, Branches: sum.Payloads}
	if len(sum.Receipts)+len(sum.Own)+len(sum.Payloads) == 0 {
		if sum.Exposed { // a call that has failed, here or in a service, may have left a branch
			t.release(ctx, st, r)
		}
		return Result{ID: t.id, Committed: true}, false, nil
	}
	if sum.Exposed {
		body.Run = r.Run
	}
	if t.submitted && t.timeout > 0 {
		body.Timeout = fmt.Sprintf("%.3fs", t.timeout.Seconds())
	}
	var resp response
	submit, err := t.submit(ctx, st, r, body, &resp)
	result := Result{ID: t.id}
	switch {
	case err == nil && resp.Outcome == "COMMIT":
		result, err := t.complete(ctx, st, r, body, &resp)
		return result, false, err
	case err == nil && resp.Outcome == "ABORT":
		r.Settle(false)
		_, aborted := resp.result(t.id)
		return result, resp.Reason.Code == "CONFLICT" && !t.chosen && !resp.heuristic(), aborted
	case err == nil:
		err, submit.unanswered = &tryError{Message: "the response has no outcome"}, true
	case err.reason() == "RUN_REFUSED":
		r.Settle(false)
		return result, true, err.asError(t.id, nil)
	case !submit.sent:
		t.abandon(ctx, st, r)
		return result, false, err.asError(t.id, nil)
	}
	failed := !submit.unanswered
	if body.Run != "" {
		failed = failed && !submit.overloaded
		switch t.release(ctx, st, r) {
		case "COMMIT":
			result, err := t.complete(ctx, st, r, body, nil)
			return result, false, err
		case "ABORT":
			r.Settle(false)
			failed = true
		}
	}
	switch reason := err.reason(); {
	case !failed:
		return result, false, err.asError(t.id, ErrUnknownOutcome)
	case reason == "EXPIRED", reason == "WRONG_GENERATION":
		t.forget(st, "")
		return result, true, err.asError(t.id, nil)
	case reason == "ID_REUSED" && t.chosen && !t.submitted:
		r.Close()
		if used := t.checkID(ctx, st); used != nil {
			return result, false, used
		}
		return result, true, err.asError(t.id, nil)
	}
	return result, false, err.asError(t.id, nil)
}

// submit sends the Submit. While it is unanswered and being repeated, the client starts no run (L8).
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

// complete commits the caller's branches of a committed run (L7). resp is nil if only a Release has told the outcome.
func (t *transaction) complete(ctx context.Context, st *status, r *request.Request, body *submission, resp *response) (Result, error) {
	settled := r.Settle(true)
	if !settled || resp == nil {
		if resp == nil {
			resp = &response{Outcome: "COMMIT", Pending: participants(body.Receipts)}
			for _, b := range body.Branches {
				resp.Pending = append(resp.Pending, b.Participant)
			}
		}
		if !settled {
			resp.Pending = append(resp.Pending, participants(body.OwnReceipts)...)
			body.Receipts, body.OwnReceipts = slices.Concat(body.Receipts, body.OwnReceipts), nil
		}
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
