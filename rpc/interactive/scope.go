package interactive

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"sync"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// ErrEnded is the error of a call or operation that comes too late to be reported to the caller.
var ErrEnded = errors.New("the transaction has ended, or the handler has begun its response: finish all work before that, or use interactive.Outside")

// ErrMissingReceipt is the error of a call that succeeded without a valid receipt (H3).
var ErrMissingReceipt = errors.New("the response has no valid " + ReceiptHeader + ", so its work may have been committed separately: " +
	"add the middleware to that service and let proxies pass the concordat-* headers, or call it with interactive.Outside")

// ErrNoTransaction is the error of Require.
var ErrNoTransaction = errors.New("the request must be part of a transaction, but has no " + TransactionHeader + " header: " +
	"check that the caller sends it, proxies pass it, and the service has the middleware")

// Scope collects the receipts of one run at its caller, or of one request at a service. It is safe for concurrent
// use. Package client and the stores use it; applications need at most its ID.
type Scope struct {
	Transaction

	mu      sync.Mutex        // guards the fields below
	owners  map[string]string // by participant: from the request and from receipts
	report  Report
	cause   string // describes report.Failure
	running int    // calls and operations in progress
	ended   bool
}

// NewScope returns a scope without receipts.
func NewScope(t Transaction) *Scope { return &Scope{Transaction: t, owners: map[string]string{}} }

type scopeKey struct{}

// NewContext returns a context that carries s.
func NewContext(ctx context.Context, s *Scope) context.Context {
	return context.WithValue(ctx, scopeKey{}, s)
}

// FromContext returns the scope that ctx carries, or nil outside a transaction.
func FromContext(ctx context.Context) *Scope {
	s, _ := ctx.Value(scopeKey{}).(*Scope)
	return s
}

// Require returns ErrNoTransaction unless ctx carries a transaction. A handler calls it first if its work must
// never commit alone, as it would after a proxy has removed the header.
func Require(ctx context.Context) error {
	if FromContext(ctx) == nil {
		return ErrNoTransaction
	}
	return nil
}

// Outside returns a context for calls and operations that do not take part in the transaction of ctx.
func Outside(ctx context.Context) context.Context { return NewContext(ctx, nil) }

// Owner returns the owner of the participant's open branch, or "" if it is not known here.
func (s *Scope) Owner(participant string) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.owners[participant]
}

// Start registers a call or an operation. Unless it returns ErrEnded, the caller must call Finish.
func (s *Scope) Start() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ended {
		return ErrEnded
	}
	s.running++
	return nil
}

// Finish records the result of a call or operation. If the report has a failure, the error of the commit quotes cause.
func (s *Scope) Finish(report Report, cause string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.running--; s.ended {
		return
	}
	before := s.report.Failure
	for _, r := range report.Receipts {
		s.report.add(r)
		s.owners[r.Participant] = r.Owner
	}
	if s.report.Failure != before {
		s.cause = "two endpoints of one participant have opened its branch"
	}
	s.fail(report.Failure, cause)
}

// fail records a failure unless a higher one is known. s.mu must be held.
func (s *Scope) fail(f Failure, cause string) {
	if f > s.report.Failure {
		s.report.Failure, s.cause = f, cause
	}
}

// finishCall is Finish for a call that returned the given values of the ReceiptHeader. A failed call needs no
// receipt: work without a submitted receipt never commits (H1).
func (s *Scope) finishCall(call string, values []string, succeeded bool) (Report, error) {
	report, err := ParseReport(ReceiptHeader, values)
	if succeeded && (err != nil || len(values) == 0) {
		err = fmt.Errorf("%s: %w", call, ErrMissingReceipt)
		s.Finish(Report{Failure: MissingReceipt}, err.Error())
		return Report{}, err
	}
	report = report.ofCall(succeeded)
	s.Finish(report, call+" reported "+report.Failure.String())
	return report, nil
}

// Nest runs fn like a call to another service: if fn fails after a part of its work, the run becomes rollback-only.
func (s *Scope) Nest(ctx context.Context, fn func(context.Context) error) error {
	if err := s.Start(); err != nil {
		return err
	}
	inner, succeeded := NewScope(s.Transaction), false
	s.mu.Lock()
	maps.Copy(inner.owners, s.owners)
	s.mu.Unlock()
	defer func() {
		report, cause := inner.End()
		s.Finish(report.ofCall(succeeded), cmp.Or(cause, "a nested transaction failed"))
	}()
	err := fn(NewContext(ctx, inner))
	succeeded = err == nil
	return err
}

// End rejects further calls and operations. It returns the sum of all reports, and the cause of its failure.
func (s *Scope) End() (report Report, cause string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.running > 0 {
		s.fail(RollbackOnly, "a call or operation was still in progress")
	}
	s.ended = true
	return s.report, s.cause
}

// respond ends the scope of a request and returns the value of its ReceiptHeader.
func (s *Scope) respond(succeeded bool) string {
	report, _ := s.End()
	return report.ofCall(succeeded).String()
}

// FailureOf returns the retryable failure that corresponds to an abort reason, or 0.
func FailureOf(code pb.Reason_Code) Failure {
	switch code {
	case pb.Reason_CONFLICT:
		return Conflict
	case pb.Reason_LOST:
		return Lost
	case pb.Reason_EXHAUSTED:
		return Exhausted
	}
	return 0
}
