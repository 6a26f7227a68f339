package conformance

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc/interactive"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// openChecks run with Config.Operation or Harness.Do. Their rules are in docs/interactive-protocol.md.
var openChecks = []Check{
	{"open/commits its operations", "H1", 0, "all operations must become visible with the commit, and none before it", openCommits},
	{"open/wrong receipts", "H1", 0, "a repeated or unacknowledged call must not be committed", wrongReceipts},
	{"open/a failed operation", "H2", 0, "the caller may continue after an error, which must leave no change", failedOperation},
	{"open/one run per id", "H4", 0, "two processes with the same id must not share a branch", oneRun},
	{"open/ends without a vote", "H6", crash, "an abandoned branch must free its locks and never commit", endsWithoutVote},
	{"open/a vote is a promise", "H6", crash, "neither a Release nor a crash may end a prepared branch", openPromise},
	{"open/takeover", "H7", inquiries, "the work cannot be executed again, so it must wait for the attempt of the next leader", openTakeover},
}

// doChecks need Harness.Do: they act within an operation, or test what only the Go stores promise.
var doChecks = []Check{
	{"open/Prepare during an operation", "H5", 0, "half an operation must not be committed", prepareDuringOperation},
	{"open/the younger one fails", "H8", locks, "open branches that wait for each other across participants would deadlock", youngerFails},
	{"open/Do without a transaction", "H2", 0, "the same handler serves callers without a transaction", localTransaction},
}

var errOperation = errors.New("the operation fails")

// openRun is one run of an interactive transaction that increments a key.
type openRun struct {
	interactive.Transaction
	t       *checkRun
	key     string
	receipt interactive.Receipt // the sum so far
}

func (t *checkRun) begin(key string) *openRun {
	return &openRun{t: t, key: key, Transaction: interactive.Transaction{
		ID: t.unique("t"), Run: rand.Text(), Priority: t.nextAttempt().Sequence, IdleTimeout: interactive.MaxIdleTimeout,
	}}
}

// try runs one operation, which ends by calling then.
func (r *openRun) try(then func() error) (interactive.Failure, error) {
	scope := interactive.NewScope(r.Transaction)
	ctx, cancel := context.WithTimeout(interactive.NewContext(r.t.ctx, scope), callTimeout)
	defer cancel()
	err := r.t.operate(ctx, r.key, then)
	report, _ := scope.End()
	for _, one := range report.Receipts {
		one.Count, one.Checksum = one.Count+r.receipt.Count, one.Checksum+r.receipt.Checksum
		r.receipt = one
	}
	return report.Failure, err
}

// operate is Harness.Do, or its equivalent at Config.Operation. There, an error of then becomes a negative sum.
func (t *checkRun) operate(ctx context.Context, key string, then func() error) error {
	if t.cfg.Harness != nil {
		return t.cfg.Harness.Do(ctx, key, then)
	}
	delta, wanted := 1, then()
	if wanted != nil {
		delta = -1000
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, t.cfg.Operation, strings.NewReader(fmt.Sprintf(`{"key":%q,"delta":%d}`, key, delta)))
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/json")
	req.Close = true // a connection does not survive a crash
	resp, err := interactive.Transport{}.RoundTrip(req)
	if err != nil {
		return err
	}
	if _ = resp.Body.Close(); resp.StatusCode >= http.StatusBadRequest {
		return errors.Join(wanted, errors.New(resp.Status))
	}
	return nil
}

func succeed() error { return nil }

// do runs an operation that must succeed.
func (r *openRun) do() *openRun {
	if _, err := r.try(succeed); err != nil {
		r.t.fail("an operation of "+r.ID, "success", "%v", err)
	}
	return r
}

// refused runs an operation that must fail in one of the given ways.
func (r *openRun) refused(want ...interactive.Failure) {
	if got, err := r.try(succeed); err == nil || !slices.Contains(want, got) {
		r.t.fail("an operation of "+r.ID, fmt.Sprint("one of the failures ", want), "%v, %v", got, err)
	}
}

// branch returns a new attempt with the receipts so far.
func (r *openRun) branch() branch {
	return r.t.withID(r.ID, r.key).withPayload(r.key, r.receipt.Payload())
}

func (r *openRun) release(run string) {
	if _, err := r.t.client.Release(r.t.ctx, &pb.ReleaseBranchRequest{Participant: r.t.name, Id: r.ID, Run: run}); err != nil {
		r.t.fail("Release of "+r.ID, "success", "%v", err)
	}
}

func (r *openRun) commit() { r.t.transact(r.branch()) }

func (r *openRun) votesLost() {
	if v := r.t.vote(r.branch()); !v.aborted(pb.Reason_LOST) {
		r.t.fail("Prepare of "+r.receipt.String(), "VOTE_ABORTED(LOST)", "%s", v)
	}
}

// leftNothing checks that another transaction can lock the key. At the end, checkEffects expects only its increment.
func (r *openRun) leftNothing() { r.t.transact(r.t.branchOn(r.key)) }

func openCommits(t *checkRun) {
	r := t.begin(t.unique("k")).do().do().do()
	b := r.branch()
	t.prepare(b)
	if t.cfg.Harness != nil { // otherwise the read would wait for the branch
		t.checkEffect(r.key, 0)
	}
	t.commit(b)
	t.checkEffect(r.key, 3)
	delete(t.keys, r.key) // checkEffects expects one increment per branch
}

func wrongReceipts(t *checkRun) {
	for _, change := range []func(r *openRun){
		func(r *openRun) { first := r.receipt; r.do().receipt = first },
		func(r *openRun) { r.receipt.Checksum++ },
		func(r *openRun) { r.receipt.Count++ },
	} {
		r := t.begin(t.unique("k")).do()
		change(r)
		r.votesLost()
		r.leftNothing()
	}
}

func failedOperation(t *checkRun) {
	r := t.begin(t.unique("k"))
	fails := func() {
		if failure, err := r.try(func() error { return errOperation }); failure != 0 || !errors.Is(err, errOperation) {
			t.fail("an operation that returns an error", "that error", "%v, %v", failure, err)
		}
	}
	fails()
	r.do()
	fails()
	r.commit()
}

func oneRun(t *checkRun) {
	first, second := t.begin(t.unique("k")).do(), t.begin(t.unique("k"))
	second.ID = first.ID
	second.refused(interactive.Conflict)
	first.release(rand.Text())
	first.commit()
	second.refused(interactive.Conflict)
}

func prepareDuringOperation(t *checkRun) {
	r := t.begin(t.unique("k")).do()
	if failure, err := r.try(func() error { r.votesLost(); return nil }); failure != interactive.Lost {
		t.fail("the end of the operation", "the failure lost", "%v, %v", failure, err)
	}
	r.leftNothing()
}

func endsWithoutVote(t *checkRun) {
	for _, end := range []func(r *openRun){
		func(r *openRun) {
			if r.do().release(r.Run); t.cfg.Harness != nil { // other participants may forget the run
				r.refused(interactive.Lost)
			}
		},
		func(r *openRun) { t.rollback(r.do().branch()) },
		func(r *openRun) { r.do(); t.crash() },
		func(r *openRun) { r.IdleTimeout = 200 * time.Millisecond; r.do() },
	} {
		r := t.begin(t.unique("k"))
		end(r)
		r.leftNothing()
		r.votesLost()
	}
}

func openPromise(t *checkRun) {
	for _, commit := range []bool{true, false} {
		r := t.begin(t.unique("k")).do()
		b := r.branch()
		t.prepare(b)
		r.release(r.Run)
		r.refused(interactive.Lost, interactive.Conflict)
		t.crash()
		r.key = t.unique("k")
		_, _ = r.try(succeed) // a late call may open a branch, but must not change the vote
		t.prepare(b)
		t.settle(b, commit)
		t.checkEffect(r.key, 0)
	}
}

func openTakeover(t *checkRun) {
	r := t.begin(t.unique("k")).do()
	old := r.branch()
	t.cluster.setAnswer(old, answerAbort)
	t.prepare(old)
	t.awaitInquiry(old, 2)
	t.newLeader(false)
	r.commit()
}

func youngerFails(t *checkRun) {
	older := t.begin(t.unique("k")).do()
	younger := t.begin(t.unique("k")).do()
	own := younger.key
	younger.key = older.key
	younger.refused(interactive.Conflict)
	younger.key = own
	younger.leftNothing()
	older.commit()
}

func localTransaction(t *checkRun) {
	key := t.unique("k")
	for _, want := range []error{nil, participant.Refuse("refused")} {
		if err := t.cfg.Harness.Do(t.ctx, key, func() error { return want }); !errors.Is(err, want) {
			t.fail("Do without a transaction", fmt.Sprint("the error ", want), "%v", err)
		}
	}
	t.crash()
	t.checkEffect(key, 1)
}
