package tcc

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/ramdisk"
)

func TestMain(m *testing.M) {
	ramdisk.Use()
	os.Exit(m.Run())
}

// agent is a Manager that can be killed and opened again.
type agent struct {
	*Manager
	t       testing.TB
	path    string
	options Options
}

func newAgent(t testing.TB, s *service, change func(*Options)) *agent {
	t.Helper()
	a := &agent{t: t, path: filepath.Join(t.TempDir(), "journal.db"), options: Options{
		Name: "seats", URL: s.server.URL, Secret: testSecret, Fatal: func(error) {},
	}}
	if change != nil {
		change(&a.options)
	}
	if a.options.fs != nil {
		a.path = "/journal"
	}
	a.start()
	t.Cleanup(func() { _ = a.Close() })
	if err := a.Bind(testContext(t), participant.Binding{ClusterID: "c1", Generation: 1, Term: 1}); err != nil {
		t.Fatal(err)
	}
	return a
}

func (a *agent) start() {
	a.t.Helper()
	var err error
	if a.Manager, err = Open(a.path, a.options); err != nil {
		a.t.Fatal(err)
	}
}

// crash kills the Manager and reopens its journal.
func (a *agent) crash() {
	a.t.Helper()
	_ = a.kill()
	a.start()
}

func testContext(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	t.Cleanup(cancel)
	return ctx
}

func eventually(t testing.TB, what string, ok func() bool) {
	t.Helper()
	for deadline := time.Now().Add(2 * time.Minute); !ok(); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting until %s", what)
		}
	}
}

func payload(id string, sequence uint64, body string) participant.Work {
	a := rpc.Attempt{Generation: 1, Term: 1, Sequence: sequence}
	return participant.Work{Ref: participant.Ref{ID: id, Attempt: a, Digest: fsm.DigestOf([]byte(body))}, Priority: a, Payload: []byte(body)}
}

func work(id string, sequence uint64) participant.Work {
	return payload(id, sequence, fmt.Sprintf(`{"flight":%q,"seats":1}`, id))
}

func (a *agent) wantVote(w participant.Work, kind pb.Vote, code pb.Reason_Code) participant.Vote {
	a.t.Helper()
	v, err := a.Prepare(testContext(a.t), w)
	if err != nil || v.Kind != kind || v.Code != code {
		a.t.Fatalf("Prepare of %s %s: %+v, %v; want %v (%v)", w.ID, w.Attempt, v, err, kind, code)
	}
	return v
}

func (a *agent) mustPrepare(w participant.Work) participant.Vote {
	a.t.Helper()
	return a.wantVote(w, pb.Vote_VOTE_PREPARED, 0)
}

// wantTransient requires Prepare to fail with a transient error.
func (a *agent) wantTransient(w participant.Work) error {
	a.t.Helper()
	v, err := a.Prepare(testContext(a.t), w)
	if !participant.IsTransient(err) {
		a.t.Fatalf("Prepare of %s: %+v, %v; want a transient error", w.ID, v, err)
	}
	return err
}

func (a *agent) wantSettled(w participant.Work, commit bool, want pb.Settled) string {
	a.t.Helper()
	settle := a.Rollback
	if commit {
		settle = a.Commit
	}
	st, err := settle(testContext(a.t), w.Ref)
	if err != nil || st.Settled != want {
		a.t.Fatalf("settle %s %s (commit: %t): %+v, %v; want %v", w.ID, w.Attempt, commit, st, err, want)
	}
	return st.Message
}

func (a *agent) wantNoneOpen() {
	a.t.Helper()
	if n := a.openCount(); n != 0 {
		a.t.Errorf("%d reservations are open", n)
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

// dropCalls returns a hook that closes the connection for the first n calls named name.
func dropCalls(name string, n int64) hook {
	var left atomic.Int64
	left.Store(n)
	return func(call, _ string, _ http.ResponseWriter) bool {
		if call != name || left.Add(-1) < 0 {
			return false
		}
		panic(http.ErrAbortHandler)
	}
}

func TestBarrier(t *testing.T) {
	s := newService(t)
	a := newAgent(t, s, nil)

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
	a.wantNoneOpen()
	s.checkSettled(false)
}

// A try whose response is lost is not voted PREPARED. Its reservation is cancelled unless a retry succeeds.
func TestUnansweredTry(t *testing.T) {
	lost := func(t *testing.T, change func(*Options)) (*service, *agent, participant.Work) {
		s := newService(t)
		a := newAgent(t, s, change)
		w := work("t", 1)
		s.setHooks(nil, dropCalls(callTry, 1))
		a.wantTransient(w)
		if held, err := a.Held(testContext(t)); err != nil || len(held) != 0 || a.openCount() != 1 {
			t.Fatalf("held %v, %v; %d open", held, err, a.openCount())
		}
		s.wantEvents(w, "try 200")
		return s, a, w
	}
	t.Run("rollback", func(t *testing.T) {
		s, a, w := lost(t, nil)
		a.wantSettled(w, false, done)
		s.wantEvents(w, "try 200", "cancel 200")
	})
	t.Run("crash and rollback", func(t *testing.T) {
		s, a, w := lost(t, nil)
		a.crash()
		a.wantSettled(w, true, pb.Settled_HEURISTIC_HAZARD) // the branch was never prepared
		a.wantSettled(w, false, done)
		a.wantVote(w, pb.Vote_VOTE_ABORTED, pb.Reason_SUPERSEDED)
		s.wantEvents(w, "try 200", "cancel 200")
	})
	t.Run("no decision", func(t *testing.T) {
		s, a, w := lost(t, func(o *Options) { o.abandonAfter = 50 * time.Millisecond })
		a.crash()
		eventually(t, "it is cancelled", func() bool { return slices.Equal(s.events(w), []string{"try 200", "cancel 200"}) && a.openCount() == 0 })
		a.wantVote(w, pb.Vote_VOTE_ABORTED, pb.Reason_SUPERSEDED)
		a.wantSettled(w, false, done) // late
		s.wantEvents(w, "try 200", "cancel 200")
	})
	t.Run("no decision, and the service is down", func(t *testing.T) {
		s, a, w := lost(t, func(o *Options) { o.abandonAfter = 20 * time.Millisecond })
		s.setHooks(dropCalls(callCancel, 2), nil)
		a.crash()
		eventually(t, "it is cancelled", func() bool { return slices.Equal(s.events(w), []string{"try 200", "cancel 200"}) && a.openCount() == 0 })
	})
	t.Run("no decision, and a newer attempt is held", func(t *testing.T) {
		s, a, w := lost(t, func(o *Options) { o.abandonAfter = 50 * time.Millisecond })
		newer := payload("t", 2, `{"flight":"other","seats":1}`)
		a.mustPrepare(newer)
		eventually(t, "the older one is cancelled", func() bool { return slices.Equal(s.events(w), []string{"try 200", "cancel 200"}) && a.openCount() == 0 })
		a.wantSettled(w, false, pb.Settled_SETTLED_UNSPECIFIED) // the newer one is held
		a.wantVote(w, pb.Vote_VOTE_ABORTED, pb.Reason_SUPERSEDED)
		a.wantSettled(newer, true, done)
		a.wantSettled(w, false, done)
		s.wantEvents(newer, "try 200", "confirm 200")
		s.wantEvents(w, "try 200", "cancel 200")
	})
	t.Run("retried", func(t *testing.T) {
		s, a, w := lost(t, nil)
		a.mustPrepare(w)
		a.wantSettled(w, true, done)
		s.wantEvents(w, "try 200", "try 200", "confirm 200")
	})
	t.Run("retried for a newer attempt", func(t *testing.T) {
		s, a, w := lost(t, nil)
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
		s, a, _ := lost(t, nil)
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
	s := newService(t)
	a := newAgent(t, s, nil)
	w := work("t", 1)
	reached, resume := make(chan struct{}), make(chan struct{})
	s.setHooks(func(call, _ string, _ http.ResponseWriter) bool {
		if call == callTry {
			close(reached)
			<-resume
		}
		return false
	}, nil)
	ctx, cancel := context.WithCancel(testContext(t))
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
	eventually(t, "the try has arrived", func() bool { return len(s.events(w)) == 2 })
	s.wantEvents(w, "cancel 200", "try 409")
	a.wantNoneOpen()
}

func TestUnreachableServiceNeedsNoCancel(t *testing.T) {
	s := newService(t)
	a := newAgent(t, s, nil)
	s.server.Close()
	w := work("t", 1)
	if err := a.wantTransient(w); !strings.Contains(err.Error(), "connection refused") {
		t.Errorf("error %v", err)
	}
	a.wantNoneOpen()
	a.wantSettled(w, false, done)
}

// Confirm and cancel are repeated until the service responds.
func TestLostCallsAreRetried(t *testing.T) {
	s := newService(t)
	a := newAgent(t, s, nil)
	for _, commit := range []bool{true, false} {
		name := map[bool]string{true: callConfirm, false: callCancel}[commit]
		w := work(name, 1)
		a.mustPrepare(w)
		settle := map[bool]func(context.Context, participant.Ref) (participant.Settlement, error){true: a.Commit, false: a.Rollback}[commit]
		s.setHooks(dropCalls(name, 1), nil)
		if st, err := settle(testContext(t), w.Ref); !participant.IsTransient(err) {
			t.Fatalf("%+v, %v", st, err)
		}
		s.setHooks(nil, dropCalls(name, 1))
		if st, err := settle(testContext(t), w.Ref); !participant.IsTransient(err) {
			t.Fatalf("%+v, %v", st, err)
		}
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
				s := newService(t)
				a := newAgent(t, s, nil)
				w := work("t", 1)
				if name != callTry {
					a.mustPrepare(w)
				}
				reached, resume := make(chan struct{}), make(chan struct{})
				stop := func(call, _ string, _ http.ResponseWriter) bool {
					if call == name {
						close(reached)
						<-resume
						s.setHooks(nil, nil)
					}
					return false
				}
				if side == "before" {
					s.setHooks(stop, nil)
				} else {
					s.setHooks(nil, stop)
				}
				out := make(chan error, 1)
				old := a.Manager
				go func() {
					var err error
					switch name {
					case callTry:
						_, err = old.Prepare(testContext(t), w)
					case callConfirm:
						_, err = old.Commit(testContext(t), w.Ref)
					default:
						_, err = old.Rollback(testContext(t), w.Ref)
					}
					out <- err
				}()
				<-reached
				old.db.Fail(errKilled) // nothing is written any more
				close(resume)
				if err := <-out; err == nil {
					t.Fatal("a dead agent has answered")
				}
				a.crash()
				commit := name == callConfirm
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
	s := newService(t)
	a := newAgent(t, s, nil)
	for _, commit := range []bool{true, false} {
		w := work(fmt.Sprintf("commit-%t", commit), 1)
		a.mustPrepare(w)
		// Settle directly in the service.
		call, want, wantMessage := callCancel, pb.Settled_HEURISTIC_ROLLBACK, "it is cancelled here"
		if !commit {
			call, want, wantMessage = callConfirm, pb.Settled_HEURISTIC_COMMIT, "it is confirmed here"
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
		if held, err := a.Held(testContext(t)); err != nil || len(held) != 0 || a.openCount() != 0 {
			t.Errorf("held %v, %v; %d open", held, err, a.openCount())
		}
		// Forget also drops the message.
		refs, err := a.Finished(testContext(t), 100)
		if err != nil || len(refs) != 1 {
			t.Fatalf("%v, %v", refs, err)
		}
		if err := a.Forget(testContext(t), rpc.Attempt{Generation: 1, Term: 1, Sequence: 1}, refs); err != nil {
			t.Fatal(err)
		}
		if err := a.Forget(testContext(t), rpc.Attempt{Generation: 1, Term: 2, Sequence: 1}, refs); err != nil {
			t.Fatal(err)
		}
		if n := a.records(); n != 0 {
			t.Errorf("%d records are left", n)
		}
		a = newAgent(t, s, nil) // the floor is above our attempts
	}
}
