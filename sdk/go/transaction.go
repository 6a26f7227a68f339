package concordat

import (
	"cmp"
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"reflect"
	"runtime"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/header"
	"github.com/concordat-tx/concordat/sdk/go/internal/request"
)

const (
	defaultTimeout  = 10 * time.Second
	defaultDeadline = 30 * time.Second
	maxRepeatedCall = 3 // runs that are repeated because a proxy may have repeated a call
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

// WithID chooses the transaction's id, as an idempotency key: it commits at most once however often it is called, while
// the cluster remembers the id (an hour by default). An id has 1 to 48 of [A-Za-z0-9._-], and starts with the prefix of the
// client's grant. An abort that the cluster has logged uses up the id; an error of the function does not.
func WithID(id string) Option { return func(t *transaction) { t.id, t.chosen = id, true } }

// WithTimeout limits each run, and with it how long a caller that dies can keep locks. The default is 10 s, and the
// maximum 60 s. For [Client.Submit] it limits the time for voting: 50 ms to 60 s, 5 s by default.
func WithTimeout(d time.Duration) Option { return func(t *transaction) { t.timeout = d } }

// WithMaxRetries limits how often the function runs again; 0 means one run. By default only the deadline limits that.
// A run that will not be retried waits longer for a lock: a quarter to a half of its timeout.
func WithMaxRetries(n int) Option { return func(t *transaction) { t.maxRetries = n } }

// WithName names the kind of transaction, for 'concordat tx list', the console and traces. It must not contain user data.
//
// After a lock timeout, the client assumes for 10 s that transactions of this
// name deadlock, and retries them instead of letting them wait. The default is the name of the function, so set one if a
// shared wrapper passes the same function literal for different work.
func WithName(name string) Option { return func(t *transaction) { t.name = name } }

// WithIsolation sets the isolation level in the caller's own databases. By default the first statement or BeginTx
// decides, and asking for a stricter level later fails the run. Services choose their own; see [Route].
func WithIsolation(level sql.IsolationLevel) Option {
	return func(t *transaction) { t.isolation = levelName(level) }
}

// WithHold lets the function call a service several times, as in "create an order, add a line, read it back". Each service
// then holds its database transaction open between the calls, so they read each other's writes, and have the isolation
// of that database. Without it, a second call fails with [ErrSecondCall].
//
// Every service needs a [ServiceConfig.Name], and keeps a connection until the transaction ends. Parallel calls run one after
// the other, and the commit takes one more request to each service.
func WithHold() Option { return func(t *transaction) { t.hold = true } }

// transaction is one call of Transaction or Submit.
type transaction struct {
	*Client
	id         string
	chosen     bool
	timeout    time.Duration
	maxRetries int
	name       string
	isolation  string
	hold       bool
	submitted  bool // it has only payloads

	begun         time.Time
	retries       int
	repeatedCalls int

	committed   bool
	unlogged    *status       // with which the last run began, if it was rolled back without an entry in the log
	lastFailure failureReport // of the last run that failed
}

func (c *Client) newTransaction(options []Option) *transaction {
	t := &transaction{Client: c, maxRetries: math.MaxInt}
	for _, option := range options {
		option(t)
	}
	return t
}

// Transaction calls f, and commits all that f has done with its context, or nothing: statements on wrapped pools, calls
// through [Transport], and the payloads of [AddBranch]. It returns when every branch is committed, so the next read
// sees it, or after about 5 s with [Result.Pending].
//
// If f returns an error or panics, all is rolled back, and Transaction returns that error or panics too. After a
// conflict it rolls back and retries f, until the deadline of ctx, or for 30 s if it has none. So f must have no other
// effects; see [AfterCommit] and [WithMaxRetries]. All other errors are an [*Error], which wraps the error of f if there
// was one.
//
// If ctx belongs to a run already, f joins that run, and an error of f makes it fail with [ErrRollbackOnly].
func (c *Client) Transaction(ctx context.Context, f func(ctx context.Context) error, options ...Option) (Result, error) {
	t := c.newTransaction(options)
	if err := request.CheckIsolation(t.isolation); err != nil {
		return Result{}, (&Error{Reason: "INVALID_ARGUMENT"}).because(err)
	}
	if r := request.From(ctx); r != nil {
		return Result{ID: r.ID}, t.join(ctx, r, f)
	}

	if t.name == "" {
		t.name = runtime.FuncForPC(reflect.ValueOf(f).Pointer()).Name()
	}
	return t.execute(ctx, f)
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

	t := c.newTransaction(options)
	t.submitted = true
	return t.execute(ctx, func(ctx context.Context) error {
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
	if !header.ValidID(id) {
		return Result{ID: id}, invalidID(id)
	}
	if c.test != nil {
		return c.test.get(id)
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

// join runs f as a part of the request r.
func (t *transaction) join(ctx context.Context, r *request.Request, f func(context.Context) error) (err error) {
	if err := r.Err(); err != nil {
		return err
	}

	err = errors.New("it panicked")
	defer func() {
		if err != nil {
			_ = r.SetRollbackOnly("the function of a nested Transaction failed", err)
		}
	}()

	if t.chosen && t.id != r.ID {
		return &Error{ID: r.ID, Message: "a nested Transaction joins the run, so it cannot have the id " + t.id + "; remove WithID, or use a context of concordat.Local"}
	}
	if t.hold && !r.AskedToHold() && t.test == nil {
		return r.Fail(request.RollbackOnly("a nested Transaction has the option hold, but joins a transaction without it; set WithHold on the outermost one", nil))
	}
	if err := r.RaiseIsolation(t.isolation); err != nil {
		return err
	}
	return f(ctx)
}

// execute is the whole transaction, with its span and its report.
func (t *transaction) execute(ctx context.Context, f func(context.Context) error) (Result, error) {
	switch {
	case t.chosen && !header.ValidID(t.id):
		return Result{}, invalidID(t.id)
	case t.timeout < 0 || t.timeout > header.MaxTimeout:
		return Result{}, &Error{Reason: "INVALID_ARGUMENT", Message: fmt.Sprintf("WithTimeout must be 0 to 60s, got %v", t.timeout)}
	case t.maxRetries < 0:
		return Result{}, &Error{Reason: "INVALID_ARGUMENT", Message: fmt.Sprintf("WithMaxRetries must not be negative, got %d", t.maxRetries)}
	}

	ctx, cancel := withDeadline(ctx, max(defaultDeadline, t.timeout+tryTimeout))
	defer cancel()
	t.begun = time.Now()

	ctx, endSpan := t.tracer.Start(ctx, "concordat.transaction", nil)
	defer func() { // also after a panic
		t.reportRollback(ctx)
		endSpan(t.attributes(), !t.committed)
	}()
	return t.repeat(ctx, f)
}

// repeat runs f until a run has an outcome that another run would not change.
func (t *transaction) repeat(ctx context.Context, f func(context.Context) error) (Result, error) {
	var cause *Error // of the last run that ended by itself
	var causeReport failureReport

	for ; ; t.retries++ {
		result, retry, err := t.run(ctx, f)
		if !retry {
			// If the deadline has cut this run short, the conflict before it says more about what went wrong.
			if cutShort := err != nil && cause != nil && over(ctx) && interrupted(err); !cutShort {
				return result, err
			}
			t.lastFailure = causeReport
			break
		}

		cause, causeReport = err.(*Error), t.lastFailure
		if !t.mayRetry() {
			return result, cause.because(fmt.Errorf("a retry may succeed, but WithMaxRetries(%d) allows no more", t.maxRetries))
		}
		if !request.Sleep(ctx, t.backoff()) {
			break
		}
	}

	cause.ID = t.id // the report has that of the last run
	return Result{ID: t.id}, cause.because(cmp.Or(ctx.Err(), context.DeadlineExceeded))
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

// run is one run. If retry is true, the error is an *Error, and another run may succeed.
func (t *transaction) run(ctx context.Context, f func(context.Context) error) (_ Result, retry bool, _ error) {
	if t.test != nil {
		return t.runInTestMode(ctx, f)
	}

	st, notReady := t.ready(ctx)
	if notReady != nil {
		notReady.ID = t.id
		return Result{ID: t.id}, false, notReady
	}

	if !t.chosen {
		t.id = st.IDPrefix + header.Random(20)
	} else if !t.submitted {
		if err := t.checkID(ctx, st); err != nil {
			t.unlogged = nil // the id may belong to another call's transaction
			return Result{ID: t.id}, false, err
		}
	}

	deadline, _ := ctx.Deadline()
	timeout := min(cmp.Or(t.timeout, defaultTimeout), time.Until(deadline))
	lockTimeout, suspicious := t.lockTimeout(timeout)
	run := header.Run{ID: t.id, Run: header.Random(15), Timeout: timeout, LockTimeout: lockTimeout, Expires: time.Now().Add(timeout), Hold: t.hold}
	r := request.Start(ctx, request.Config{Run: run, Keys: t.keys, Isolation: t.isolation, InjectTrace: t.tracer.Inject})
	defer r.Close()

	retry, err := t.work(ctx, r, f, func() {
		if failure := r.Failure(); suspicious && failure != nil && failure.Conflict == request.LockTimeout {
			t.suspects.add(t.name)
		}
		failure := classify(ctx, r) // before the rollback takes time
		t.abandon(ctx, st, r)
		t.noteFailure(st, r, failure)
		runCallbacks(r, false)
	})
	if err != nil {
		return Result{ID: t.id}, retry, err
	}

	result, retry, err := t.commit(ctx, st, r)
	if err != nil {
		t.noteCommitFailure(ctx, st, err)
		if !errors.Is(err, ErrUnknownOutcome) {
			runCallbacks(r, false)
		}
		return result, retry, err
	}

	t.committed, t.unlogged = true, nil
	runCallbacks(r, true)
	return result, false, nil
}

func runCallbacks(r *request.Request, committed bool) {
	r.Close() // they may need its connections
	r.TakeCallbacks().Run(committed)
}

// checkID returns nil if the chosen id is free.
func (t *transaction) checkID(ctx context.Context, st *status) error {
	for tries := 0; ; tries++ {
		var resp response
		err := t.do(ctx, st, &call{path: "/v1/transactions/" + t.id + ":check", body: struct{}{}}, &resp)
		found, seenUndecided := cmp.Or(resp.Transaction, &response{}), tries > 0

		switch {
		case err.reason() == "MAY_HAVE_COMMITTED", err != nil && seenUndecided:
			return err.asError(t.id, ErrUnknownOutcome)
		case err != nil:
			return err.asError(t.id, nil)
		case resp.Free:
			return nil
		case found.Outcome == "COMMIT" && !found.heuristic():
			return alreadyCommitted(t.id)
		case found.Outcome == "ABORT", found.heuristic(), !pause(ctx, tries):
			_, err := found.result(t.id)
			return err
		}
	}
}

func alreadyCommitted(id string) error {
	return &Error{ID: id, Message: "another call has committed it", kind: ErrAlreadyCommitted}
}

// work calls f and prepares. After an error or a panic, it calls rollback.
func (t *transaction) work(ctx context.Context, r *request.Request, f func(context.Context) error, rollback func()) (retry bool, err error) {
	prepared := false
	defer func() {
		if !prepared {
			rollback()
		}
	}()

	release := r.ClaimGoroutine()
	defer release()

	own := f(r.Context())
	if own == nil {
		if err = r.Prepare(); err == nil {
			prepared = true
			return false, nil
		}
	}

	// A failure of the run takes precedence, because the function's error is probably only its consequence.
	if failure := r.Failure(); failure != nil {
		retry = failure.Kind == ErrConflict
		if t.repeatedCalls < maxRepeatedCall && looksRepeated(failure, r.Summary()) {
			t.repeatedCalls, retry = t.repeatedCalls+1, true
		}
		return retry, (&Error{ID: t.id, Participant: failure.Participant(), Message: failure.Message, kind: failure.Kind}).because(failure.Cause).because(own)
	}

	if r.Remaining() <= 0 && !over(ctx) {
		message := fmt.Sprintf("the run took longer than its timeout of %v and was rolled back; raise it with WithTimeout, to at most 60s", cmp.Or(t.timeout, defaultTimeout))
		return false, (&Error{ID: t.id, Message: message}).because(context.DeadlineExceeded).because(own)
	}
	if own != nil {
		return false, own
	}
	return false, (&Error{ID: t.id}).because(err)
}

// looksRepeated reports whether a failure is a second call to a database of which the caller has seen no first call.
// A proxy has probably sent the call twice, and a retry may succeed.
func looksRepeated(failure *request.Failure, sum request.Summary) bool {
	known := slices.Concat(participants(sum.Receipts), sum.Reads)
	return failure.Kind == ErrSecondCall && !slices.Contains(known, failure.Participant())
}
