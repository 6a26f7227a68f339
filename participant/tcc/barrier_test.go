package tcc

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/store"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/ramdisk"
)

func TestMain(m *testing.M) {
	ramdisk.Use()
	os.Exit(m.Run())
}

// smallMemTable makes Open cheap.
const smallMemTable = 32 << 10

// agent is a manager that can be killed and opened again.
type agent struct {
	*manager
	t       testing.TB
	options Options
}

// newAgent returns a new service and an agent for it. The journal is on a simulated disk.
func newAgent(t testing.TB, changes ...func(*Options)) (*service, *agent) {
	t.Helper()
	s := newService(t)
	a := &agent{t: t, options: Options{
		Name: "seats", URL: s.server.URL, Secret: testSecret, Fatal: func(error) {}, fs: vfs.NewMem(), memTableBytes: smallMemTable,
	}}
	for _, change := range changes {
		change(&a.options)
	}
	a.start()
	t.Cleanup(func() { _ = a.Close() })
	must(t, a.Bind(t.Context(), resource.Binding{ClusterID: "c1", Generation: 1, Term: 1}))
	return s, a
}

func (a *agent) start() {
	a.t.Helper()
	a.options.Dir = "/journal"
	m, err := open(a.options)
	must(a.t, err)
	a.manager = m
}

// crash kills the manager and reopens its journal.
func (a *agent) crash() {
	a.t.Helper()
	_ = a.kill()
	a.start()
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func payload(id string, sequence uint64, body string) participant.Work {
	a := rpc.Attempt{Generation: 1, Term: 1, Sequence: sequence}
	return participant.Work{Ref: resource.Ref{ID: id, Attempt: a, Digest: fsm.DigestOf([]byte(body))}, Priority: a, Payload: []byte(body)}
}

func work(id string, sequence uint64) participant.Work {
	return payload(id, sequence, fmt.Sprintf(`{"flight":%q,"seats":1}`, id))
}

func (a *agent) wantVote(w participant.Work, kind pb.Vote, code pb.Reason_Code) resource.Vote {
	a.t.Helper()
	v, err := a.Prepare(a.t.Context(), w)
	if err != nil || v.Kind != kind || v.Code != code {
		a.t.Fatalf("Prepare of %s %s: %+v, %v; want %v (%v)", w.ID, w.Attempt, v, err, kind, code)
	}
	return v
}

func (a *agent) mustPrepare(w participant.Work) resource.Vote {
	a.t.Helper()
	return a.wantVote(w, pb.Vote_VOTE_PREPARED, 0)
}

// wantTransient requires Prepare to fail with a transient error that contains all texts.
func (a *agent) wantTransient(w participant.Work, texts ...string) error {
	a.t.Helper()
	v, err := a.Prepare(a.t.Context(), w)
	a.wantTransientError(v, err, texts)
	return err
}

func (a *agent) settle(w participant.Work, commit bool) (resource.Settlement, error) {
	if commit {
		return a.Commit(a.t.Context(), w.Ref)
	}
	return a.Rollback(a.t.Context(), w.Ref)
}

func (a *agent) wantSettled(w participant.Work, commit bool, want pb.Settled) string {
	a.t.Helper()
	st, err := a.settle(w, commit)
	if err != nil || st.Settled != want {
		a.t.Fatalf("settle %s %s (commit: %t): %+v, %v; want %v", w.ID, w.Attempt, commit, st, err, want)
	}
	return st.Message
}

// wantUnsettled requires a Commit or Rollback to fail with a transient error that contains all texts.
func (a *agent) wantUnsettled(w participant.Work, commit bool, texts ...string) {
	a.t.Helper()
	st, err := a.settle(w, commit)
	a.wantTransientError(st, err, texts)
}

func (a *agent) wantTransientError(result any, err error, texts []string) {
	a.t.Helper()
	if !participant.IsTransient(err) || slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(err.Error(), text) }) {
		a.t.Fatalf("got %+v, %v; want a transient error with %q", result, err, texts)
	}
}

// wantOpen requires n open reservations and no prepared branch.
func (a *agent) wantOpen(n int) {
	a.t.Helper()
	if held, err := a.Held(a.t.Context()); err != nil || len(held) != 0 || a.openCount() != n {
		a.t.Errorf("held %v, %v; %d reservations are open, want %d", held, err, a.openCount(), n)
	}
}

const done = pb.Settled_SETTLED_DONE

// events returns the calls for w that the service has processed.
func (s *service) events(w participant.Work) []string {
	for key, l := range s.ledger() {
		if strings.Contains(key, "/"+w.ID+"/"+w.Attempt.String()+"/") {
			return l.Events
		}
	}
	return nil
}

func (s *service) wantEvents(w participant.Work, want ...string) {
	s.t.Helper()
	if got := s.events(w); !slices.Equal(got, want) {
		s.t.Errorf("the service saw %q of %s %s, want %q", got, w.ID, w.Attempt, want)
	}
}

// dropCalls returns a hook that closes the connection for the first n calls named name, or of any name if it is empty.
func dropCalls(name string, n int64) hook {
	var left atomic.Int64
	left.Store(n)
	return func(call, _ string, _ http.ResponseWriter) bool {
		if name != "" && call != name || left.Add(-1) < 0 {
			return false
		}
		panic(http.ErrAbortHandler)
	}
}

func TestBarrier(t *testing.T) {
	s, a := newAgent(t)

	empty := work("empty", 1) // a rollback before any prepare, and a late prepare
	a.wantSettled(empty, false, done)
	a.crash()
	a.wantVote(empty, pb.Vote_VOTE_ABORTED, pb.Reason_SUPERSEDED)
	s.wantEvents(empty)

	twice := work("twice", 2) // duplicate requests, also after a crash
	first := a.mustPrepare(twice)
	if string(first.Result) != `{"seats":1}` {
		t.Errorf("result %s", first.Result)
	}
	a.mustPrepare(twice)
	a.crash()
	if again := a.mustPrepare(twice); string(again.Result) != string(first.Result) {
		t.Errorf("result %s, then %s", first.Result, again.Result)
	}
	a.wantSettled(twice, true, done)
	a.wantSettled(twice, true, done)
	a.crash()
	a.wantSettled(twice, true, done)
	a.wantVote(twice, pb.Vote_VOTE_ABORTED, pb.Reason_SUPERSEDED)
	a.wantSettled(twice, false, pb.Settled_HEURISTIC_COMMIT)
	s.wantEvents(twice, "try 200", "confirm 200")

	rolledBack := work("back", 3)
	a.mustPrepare(rolledBack)
	a.wantSettled(rolledBack, false, done)
	a.wantSettled(rolledBack, false, done)
	a.wantVote(rolledBack, pb.Vote_VOTE_ABORTED, pb.Reason_SUPERSEDED)
	s.wantEvents(rolledBack, "try 200", "cancel 200")

	full := payload("full", 4, fmt.Sprintf(`{"flight":"full","seats":%d}`, capacity+1))
	v := a.wantVote(full, pb.Vote_VOTE_ABORTED, pb.Reason_APPLICATION)
	if v.Message != fmt.Sprintf("flight full has no %d seats left", capacity+1) {
		t.Errorf("message %q", v.Message)
	}
	a.wantSettled(full, false, done) // nothing to cancel
	s.wantEvents(full)
	a.wantOpen(0)
	s.checkSettled(false)
}

// A try whose response is lost is not voted PREPARED. Its reservation is cancelled unless a retry succeeds.
func TestUnansweredTry(t *testing.T) {
	w := work("t", 1)
	// lost sends the try. If abandonAfter is set, the sweeper may cancel the reservation at any time.
	lost := func(t *testing.T, abandonAfter time.Duration) (*service, *agent) {
		s, a := newAgent(t, func(o *Options) { o.abandonAfter = cmp.Or(abandonAfter, time.Hour) })
		s.setHooks(nil, dropCalls(callTry, 1))
		a.wantTransient(w)
		if abandonAfter == 0 {
			a.wantOpen(1)
			s.wantEvents(w, "try 200")
		}
		return s, a
	}
	awaitCancel := func(s *service, a *agent) {
		eventually.True(a.t, "it is cancelled", func() bool { return slices.Equal(s.events(w), []string{"try 200", "cancel 200"}) && a.openCount() == 0 })
	}
	t.Run("rollback", func(t *testing.T) {
		s, a := lost(t, 0)
		a.wantSettled(w, false, done)
		s.wantEvents(w, "try 200", "cancel 200")
	})
	t.Run("crash and rollback", func(t *testing.T) {
		s, a := lost(t, 0)
		a.crash()
		a.wantSettled(w, true, pb.Settled_HEURISTIC_HAZARD) // the branch was never prepared
		a.wantSettled(w, false, done)
		a.wantVote(w, pb.Vote_VOTE_ABORTED, pb.Reason_SUPERSEDED)
		s.wantEvents(w, "try 200", "cancel 200")
	})
	t.Run("no decision", func(t *testing.T) {
		s, a := lost(t, 0)
		a.options.abandonAfter = 20 * time.Millisecond
		a.crash()
		awaitCancel(s, a)
		a.wantVote(w, pb.Vote_VOTE_ABORTED, pb.Reason_SUPERSEDED)
		a.wantSettled(w, false, done) // late
		s.wantEvents(w, "try 200", "cancel 200")
	})
	t.Run("no decision, and the service is down", func(t *testing.T) {
		s, a := lost(t, 0)
		a.options.abandonAfter = 20 * time.Millisecond
		s.setHooks(dropCalls(callCancel, 2), nil)
		a.crash()
		awaitCancel(s, a)
	})
	t.Run("no decision, and a newer attempt is held", func(t *testing.T) {
		s, a := lost(t, 50*time.Millisecond)
		newer := payload("t", 2, `{"flight":"other","seats":1}`)
		a.mustPrepare(newer)
		awaitCancel(s, a)
		a.wantSettled(w, false, pb.Settled_SETTLED_UNSPECIFIED) // the newer one is held
		a.wantVote(w, pb.Vote_VOTE_ABORTED, pb.Reason_SUPERSEDED)
		a.wantSettled(newer, true, done)
		a.wantSettled(w, false, done)
		s.wantEvents(newer, "try 200", "confirm 200")
		s.wantEvents(w, "try 200", "cancel 200")
	})
	t.Run("retried", func(t *testing.T) {
		s, a := lost(t, 0)
		a.mustPrepare(w)
		a.wantSettled(w, true, done)
		s.wantEvents(w, "try 200", "try 200", "confirm 200")
	})
	t.Run("retried for a newer attempt", func(t *testing.T) {
		s, a := lost(t, 0)
		newer := work("t", 2)
		a.mustPrepare(newer)
		a.wantVote(w, pb.Vote_VOTE_ABORTED, pb.Reason_SUPERSEDED)
		a.wantSettled(newer, true, done)
		a.wantSettled(w, false, done)
		if n := len(s.ledger()); n != 1 || s.confirmed("t") != 1 {
			t.Errorf("%d reservations, %d confirmed", n, s.confirmed("t"))
		}
	})
	t.Run("an older attempt comes late", func(t *testing.T) {
		s, a := lost(t, 0)
		newer := payload("t", 2, `{"flight":"other","seats":1}`)
		s.setHooks(nil, dropCalls(callTry, 1))
		a.wantTransient(newer)
		s.setHooks(nil, nil)
		a.wantVote(work("t", 1), pb.Vote_VOTE_ABORTED, pb.Reason_SUPERSEDED)
		a.wantSettled(newer, false, done)
		a.wantSettled(work("t", 1), false, done)
		s.checkSettled(true)
	})
}

// The budget expires during a try, and the cancel overtakes it. The service must then reject the try.
func TestTryOutlastsItsBudget(t *testing.T) {
	s, a := newAgent(t)
	w := work("t", 1)
	reached := make(chan struct{})
	resume := make(chan struct{})
	s.setHooks(func(call, _ string, _ http.ResponseWriter) bool {
		if call == callTry {
			close(reached)
			<-resume
		}
		return false
	}, nil)
	ctx, cancel := context.WithCancel(t.Context())
	out := make(chan error, 1)
	go func() { _, err := a.Prepare(ctx, w); out <- err }()
	<-reached
	cancel()
	if err := <-out; err == nil {
		t.Fatal("Prepare voted without a response from the service")
	}
	a.wantSettled(w, false, done)
	a.wantVote(w, pb.Vote_VOTE_ABORTED, pb.Reason_SUPERSEDED)
	close(resume)
	eventually.True(t, "the try has arrived", func() bool { return len(s.events(w)) == 2 })
	s.wantEvents(w, "cancel 200", "try 409")
	a.wantOpen(0)
}

func TestUnreachableServiceNeedsNoCancel(t *testing.T) {
	s, a := newAgent(t)
	s.server.Close()
	w := work("t", 1)
	a.wantTransient(w, "connection refused")
	a.wantOpen(0)
	a.wantSettled(w, false, done)
}

// Confirm and cancel are repeated until the service responds.
func TestLostCallsAreRetried(t *testing.T) {
	s, a := newAgent(t)
	for name, commit := range map[string]bool{callConfirm: true, callCancel: false} {
		w := work(name, 1)
		a.mustPrepare(w)
		s.setHooks(dropCalls(name, 1), nil)
		a.wantUnsettled(w, commit)
		s.setHooks(nil, dropCalls(name, 1))
		a.wantUnsettled(w, commit)
		a.wantSettled(w, commit, done)
		a.wantSettled(w, commit, done)
		s.wantEvents(w, "try 200", name+" 200", name+" 200")
	}
}

// The agent is killed during a call, before or after the service processes it, and then gets the decision.
func TestKilledInACall(t *testing.T) {
	for _, name := range []string{callTry, callConfirm, callCancel} {
		for _, side := range []string{"before", "after"} {
			t.Run(name+" "+side, func(t *testing.T) {
				s, a := newAgent(t)
				w := work("t", 1)
				if name != callTry {
					a.mustPrepare(w)
				}
				db := a.Store
				commit := name == callConfirm
				kill := func(string, string, http.ResponseWriter) bool {
					db.Fail(errKilled) // nothing is written any more
					return false
				}
				if side == "before" {
					s.setHooks(kill, nil)
				} else {
					s.setHooks(nil, kill)
				}
				var err error
				if name == callTry {
					_, err = a.Prepare(t.Context(), w)
				} else {
					_, err = a.settle(w, commit)
				}
				if err == nil {
					t.Fatal("a dead agent has answered")
				}
				s.setHooks(nil, nil)
				a.crash()
				a.wantSettled(w, commit, done)
				a.wantSettled(w, commit, done)
				s.checkSettled(true)
				if got := s.confirmed("t"); (got == 1) != commit {
					t.Errorf("%d seats are confirmed", got)
				}
			})
		}
	}
}

// If the service settled against the decision, its message is returned, also for duplicate requests.
func TestHeuristics(t *testing.T) {
	for _, commit := range []bool{true, false} {
		s, a := newAgent(t)
		w := work("t", 1)
		a.mustPrepare(w)
		// Settle directly in the service.
		call := callCancel
		want := pb.Settled_HEURISTIC_ROLLBACK
		wantMessage := "it is cancelled here"
		if !commit {
			call = callConfirm
			want = pb.Settled_HEURISTIC_COMMIT
			wantMessage = "it is confirmed here"
		}
		s.do(call, a.key("c1", w.Ref), nil)
		for i := range 3 {
			if message := a.wantSettled(w, commit, want); message != wantMessage {
				t.Errorf("message %q, want %q", message, wantMessage)
			}
			if i == 1 {
				a.crash()
			}
		}
		a.wantVote(w, pb.Vote_VOTE_ABORTED, pb.Reason_SUPERSEDED)
		a.wantOpen(0)
		// Forget also drops the message.
		refs, err := a.Finished(t.Context(), 100)
		if err != nil || len(refs) != 1 {
			t.Fatalf("%v, %v", refs, err)
		}
		must(t, a.Forget(t.Context(), rpc.Attempt{Generation: 1, Term: 1, Sequence: 1}, refs))
		must(t, a.Forget(t.Context(), rpc.Attempt{Generation: 1, Term: 2, Sequence: 1}, refs))
		must(t, a.View(func(tx *store.Tx) error {
			return tx.EachRecord(func(id string, _ store.Record) error { return fmt.Errorf("the record of %s is left", id) })
		}))
	}
}

// P6. The journal is asked again in the write that prepares the branch.
func TestJournalChangesDuringTheTry(t *testing.T) {
	w := work("t", 1)
	for name, change := range map[string]func(a *agent) error{
		"the floor rises":              func(a *agent) error { return a.Forget(t.Context(), work("t", 2).Attempt, nil) },
		"the reservation is cancelled": func(a *agent) error { return a.update(w.ID, func(r *record) { r.findOpen(w.Ref).Cancelled = true }) },
		"the reservation is gone":      func(a *agent) error { return a.update(w.ID, func(r *record) { r.removeOpen(w.Ref) }) },
	} {
		s, a := newAgent(t)
		s.setHooks(func(string, string, http.ResponseWriter) bool { return change(a) != nil }, nil)
		v, err := a.Prepare(t.Context(), w)
		if held, _ := a.Held(t.Context()); v.Kind == pb.Vote_VOTE_PREPARED || len(held) > 0 {
			t.Errorf("%s: %+v, %v; held are %v", name, v, err, held)
		}
	}
}

// I1. A try that follows the cancel of its key could reserve again at a service that has forgotten the key.
func TestNoTryFollowsACancel(t *testing.T) {
	s, a := newAgent(t)
	w := work("t", 1)
	s.setHooks(dropCalls(callTry, 1), nil)
	a.wantTransient(w)
	must(t, a.update(w.ID, func(r *record) { r.findOpen(w.Ref).Cancelled = true })) // as the sweeper does without a tombstone

	a.wantVote(w, pb.Vote_VOTE_ABORTED, pb.Reason_SUPERSEDED)
	s.wantEvents(w)
}

// Without the whole response, the result in the vote would be wrong.
func TestTruncatedResponseIsNoSuccess(t *testing.T) {
	s, a := newAgent(t)
	s.setHooks(nil, func(_, _ string, w http.ResponseWriter) bool {
		w.Header().Set("Content-Length", "3")
		fmt.Fprint(w, "12")
		return true
	})
	a.wantTransient(work("t", 1), "read the body")
}

// Anybody could sign a call with an empty secret.
func TestOpenNeedsASecret(t *testing.T) {
	if _, err := Open(t.Context(), Options{Name: "seats", URL: "http://localhost", Dir: t.TempDir()}); err == nil || !strings.Contains(err.Error(), "Secret") {
		t.Errorf("got %v", err)
	}
}

// A try that was not answered may have reserved, whatever the service answers to the next one.
func TestRefusalOfALaterTryStillNeedsACancel(t *testing.T) {
	s, a := newAgent(t)
	w := work("t", 1)
	s.setHooks(nil, dropCalls(callTry, 1))
	a.wantTransient(w)
	s.setHooks(respond(http.StatusConflict), nil)
	a.wantVote(w, pb.Vote_VOTE_ABORTED, pb.Reason_APPLICATION)

	s.setHooks(nil, nil)
	a.wantSettled(w, false, done)
	s.wantEvents(w, "try 200", "cancel 200")
}

// A try that has failed may have left a reservation, so a cancel that fails too proves nothing.
func TestFailedCancelOfAFailedTryIsRetried(t *testing.T) {
	s, a := newAgent(t)
	w := work("t", 1)
	s.setHooks(respond(http.StatusInternalServerError), nil)
	a.wantTransient(w)
	a.wantUnsettled(w, false, "500")
	a.wantOpen(1)
}

// While another attempt is held, no tombstone can be written, so the rollback must not be acknowledged.
func TestRollbackOfAnOpenReservationWaitsForTheHeldAttempt(t *testing.T) {
	s, a := newAgent(t)
	open := payload("t", 1, `{"flight":"other","seats":1}`)
	s.setHooks(nil, dropCalls(callTry, 1))
	a.wantTransient(open)
	a.mustPrepare(work("t", 2))
	a.wantSettled(open, false, pb.Settled_SETTLED_UNSPECIFIED)
}

// The sweeper chose the reservation before a new request arrived, whose try may be in progress.
func TestSweeperSparesAReservationThatWasUsedSince(t *testing.T) {
	s, a := newAgent(t)
	w := work("t", 1)
	s.setHooks(nil, dropCalls(callTry, 1))
	a.wantTransient(w)
	chosen := a.sweepEntry(w.ID)

	must(t, a.update(w.ID, func(*record) {}))
	must(t, a.abandon(t.Context(), w.ID, chosen))
	s.wantEvents(w, "try 200")
}

// I1. Unless the journal has the cancellation, a Prepare after a restart would send the try again.
func TestSweeperCancelsNothingThatItCannotRecord(t *testing.T) {
	var broken atomic.Bool
	s, a := newAgent(t, func(o *Options) {
		o.sync = func(sync func() error) error {
			if broken.Load() {
				return errKilled
			}
			return sync()
		}
	})
	w := work("t", 1)
	s.setHooks(nil, dropCalls(callTry, 1))
	a.wantTransient(w)

	broken.Store(true)
	if err := a.abandon(t.Context(), w.ID, a.sweepEntry(w.ID)); err == nil {
		t.Error("the failed sync went unnoticed")
	}
	s.wantEvents(w, "try 200")
}

// An unreadable record is not a missing one, which would be reported as a heuristic outcome, or as already rolled back.
func TestUnreadableJournalSettlesNothing(t *testing.T) {
	s, a := newAgent(t)
	w := work("t", 1)
	a.mustPrepare(w)
	a.Fail(errKilled)

	for _, commit := range []bool{true, false} {
		if settlement, err := a.settle(w, commit); err == nil {
			t.Errorf("commit %t: got %+v", commit, settlement)
		}
	}
	s.wantEvents(w, "try 200")
}
