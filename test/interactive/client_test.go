package interactive

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/kv"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/interactive"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/cluster"
)

// fixture is a cluster that exports spans, and the services "a" and "b" with embedded stores in this process.
type fixture struct {
	*cluster.Cluster
	a, b      service
	collector *collector
}

func TestCaller(t *testing.T) {
	f := fixture{collector: newCollector(t)}
	f.Cluster = cluster.Start(t, local.Config{ServerArgs: []string{"--otlp-endpoint", f.collector.URL}, Env: []string{"OTEL_BSP_SCHEDULE_DELAY=20"}})
	for name, s := range map[string]*service{"a": &f.a, "b": &f.b} {
		store, err := kv.Open(t.TempDir(), kv.Options{Kind: "kv", Handler: kv.Operations, Name: name})
		must(t, err)
		s.store = store
		served := make(chan error)
		go func() {
			served <- participant.Serve(t.Context(), participant.Service{Config: participant.Config{Name: name, ResourceManager: store}, Nodes: f.Addresses(), Listen: "127.0.0.1:0"})
		}()
		t.Cleanup(func() { must(t, errors.Join(<-served, store.Close())) })
	}
	f.Reachable(2)
	for name, test := range map[string]func(fixture, *testing.T){
		"OneCallToANode": fixture.oneCallToANode, "Rollback": fixture.rollback, "Conflict": fixture.conflict, "Lost": fixture.lost,
		"UnknownOutcome": fixture.unknownOutcome, "ChosenID": fixture.chosenID, "Nested": fixture.nested, "Submit": fixture.submit,
		"HTTP": fixture.overHTTP, "Spans": fixture.spans, "Broken": fixture.broken, "Commands": fixture.commands,
	} {
		t.Run(name, func(t *testing.T) { test(fixture{f.For(t), f.a, f.b, f.collector}, t) })
	}
}

// patient keeps the idle timeout from hiding a missing rollback.
var patient = client.WithIdleTimeout(interactive.MaxIdleTimeout)

// work increments the test's counter at both services.
func (f fixture) work(ctx context.Context) error {
	if err := f.a.increment(ctx, f.T.Name(), nil); err != nil {
		return err
	}
	return f.b.increment(ctx, f.T.Name(), nil)
}

// begin returns a transaction that has run fn.
func (f fixture) begin(fn func(context.Context) error, opts ...client.TxOption) *client.Tx {
	f.T.Helper()
	tx, err := f.Client.Begin(f.T.Context(), append(opts, patient)...)
	must(f.T, err)
	must(f.T, fn(tx.Context(f.T.Context())))
	return tx
}

// expect waits until no lock is held, and checks the test's counter at both services.
func (f fixture) expect(want string) {
	f.T.Helper()
	for _, name := range []string{"a", "b"} {
		cluster.Eventually(f.T, interactive.MaxIdleTimeout/2, name+" has no locks", func() bool { return locks(f.Cluster, name) == 0 })
		if got := f.Scan(name, f.T.Name())[f.T.Name()]; got != want {
			f.T.Errorf("the counter at %s is %q, want %q", name, got, want)
		}
	}
}

func locks(c *cluster.Cluster, name string) int {
	r, err := c.Client.ScanKV(c.T.Context(), name, &pb.ScanRequest{Limit: 1})
	must(c.T, err)
	return int(r.GetLocks())
}

// intercepted returns a client that calls after at the end of each call to a node. An error replaces the response.
func (f fixture) intercepted(after func(ctx context.Context, method string) error) *client.Client {
	c, err := client.New(f.Addresses(), rpc.WithInterceptor(func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		return cmp.Or(invoke(ctx, method, req, reply, cc, opts...), after(ctx, method))
	}))
	must(f.T, err)
	f.T.Cleanup(func() { _ = c.Close() })
	return c
}

func expectError(t *testing.T, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func expectAbort(t *testing.T, err error, want client.Reason) {
	t.Helper()
	if abort, ok := errors.AsType[*client.AbortError](err); !ok || abort.Reason != want {
		t.Errorf("got %v, want an abort with %s", err, want)
	}
}

func (f fixture) oneCallToANode(t *testing.T) {
	var calls atomic.Int64
	counted := context.WithValue(t.Context(), &calls, true) // the client's periodic refresh of the members is not counted
	c := f.intercepted(func(ctx context.Context, _ string) error {
		if ctx.Value(&calls) != nil {
			calls.Add(1)
		}
		return nil
	})
	must(t, c.Transaction(t.Context(), f.work, client.WithWaitCompleted()))
	// With all nodes paused, a call from the client or a participant would never return.
	for _, n := range f.Nodes {
		must(t, n.Pause())
	}
	resume := sync.OnceFunc(func() {
		for _, n := range f.Nodes {
			must(t, n.Resume())
		}
	})
	defer resume()
	must(t, c.Transaction(counted, func(ctx context.Context) error {
		defer resume()
		err := f.work(ctx)
		if n := calls.Load(); n != 0 {
			t.Errorf("%d calls to nodes before the commit", n)
		}
		return err
	}))
	if f.expect("2"); calls.Load() == 0 {
		t.Error("the commit was not counted")
	}
}

func (f fixture) rollback(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	for want, last := range map[error]func() error{io.EOF: func() error { return io.EOF }, io.ErrClosedPipe: func() error { panic(io.ErrClosedPipe) }} {
		expectError(t, func() (err error) {
			defer func() { p, _ := recover().(error); err = cmp.Or(err, p) }()
			return f.Client.Transaction(ctx, func(ctx context.Context) error { must(t, f.work(ctx)); return last() }, patient)
		}(), want)
		f.expect("")
	}
	tx := f.begin(f.work)
	cancel()
	expectError(t, tx.Commit(ctx), context.Canceled)
	expectError(t, tx.Rollback(ctx), client.ErrTxDone)
	expectError(t, f.work(tx.Context(t.Context())), interactive.ErrEnded)
	f.expect("")
	if _, err := f.Client.Get(t.Context(), &pb.GetRequest{Id: tx.ID()}); rpc.ReasonOf(err) != rpc.ReasonNotFound {
		t.Errorf("a rollback was logged: %v", err)
	}
}

func (f fixture) conflict(t *testing.T) {
	older := f.begin(f.work)
	var runs []interactive.Transaction
	atThirdRun := func(do func()) func(context.Context) error {
		runs = nil
		return func(ctx context.Context) error {
			_ = f.work(ctx) // the conflict counts even if the function hides it
			if runs = append(runs, interactive.FromContext(ctx).Transaction); len(runs) == 3 {
				do()
			}
			return nil
		}
	}
	ctx, cancel := context.WithCancel(t.Context())
	err := f.Client.Transaction(ctx, atThirdRun(cancel))
	expectAbort(t, err, client.ReasonConflict)
	expectError(t, err, context.Canceled)
	must(t, f.Client.Transaction(t.Context(), atThirdRun(func() { must(t, older.Commit(t.Context())) })))
	if len(runs) < 4 || runs[3].Priority != runs[0].Priority || runs[3].ID == runs[0].ID {
		t.Errorf("runs %+v, want at least 4 with one priority and new ids", runs)
	}
	f.expect("2")
}

// workTwice is work that a proxy repeats: the first receipts do not arrive.
func (f fixture) workTwice(ctx context.Context) error {
	return errors.Join(f.work(interactive.NewContext(ctx, interactive.NewScope(interactive.FromContext(ctx).Transaction))), f.work(ctx))
}

func (f fixture) lost(t *testing.T) {
	next := f.workTwice
	must(t, f.Client.Transaction(t.Context(), func(ctx context.Context) error {
		defer func() { next = f.work }()
		return next(ctx)
	}, patient))
	f.expect("1")
}

// A broken operation may have committed its work, so the LOST of the next one must not cause another run.
func (f fixture) broken(t *testing.T) {
	runs := 0
	err := f.Client.Transaction(t.Context(), func(ctx context.Context) error {
		if runs++; runs == 1 {
			expectError(t, f.a.increment(ctx, t.Name(), participant.ErrBroken), participant.ErrBroken)
			expectError(t, f.work(ctx), participant.ErrLost)
		}
		return nil
	})
	expectAbort(t, err, client.ReasonRollbackOnly)
}

func (f fixture) unknownOutcome(t *testing.T) {
	c := f.intercepted(func(_ context.Context, method string) error {
		if method == pb.Coordinator_Submit_FullMethodName {
			return errors.New("the response is lost")
		}
		return nil
	})
	err := c.Transaction(t.Context(), f.work)
	unknown, ok := errors.AsType[*rpc.UnknownOutcome](err)
	if !ok {
		t.Fatalf("got %v, want an unknown outcome", err)
	}
	must(t, c.ForceOutcome(t.Context(), unknown))
	f.expect("1")
}

func (f fixture) chosenID(t *testing.T) {
	results := make(chan error, 8)
	for range cap(results) {
		go func() { results <- f.Client.Transaction(t.Context(), f.work, client.WithID("race")) }()
	}
	commits := 0
	for range cap(results) {
		if err := <-results; err == nil {
			commits++
		} else {
			expectError(t, err, client.ErrAlreadyCommitted)
		}
	}
	if f.expect("1"); commits != 1 {
		t.Errorf("%d callers have committed, want 1", commits)
	}
	// Two runs at different participants meet only at the cluster.
	first := f.begin(func(ctx context.Context) error { return f.a.increment(ctx, "other", nil) }, client.WithID("apart"))
	second := f.begin(func(ctx context.Context) error { return f.b.increment(ctx, t.Name(), nil) }, client.WithID("apart"))
	must(t, first.Commit(t.Context()))
	expectError(t, second.Commit(t.Context()), client.ErrAlreadyCommitted)
	expectAbort(t, f.Client.Transaction(t.Context(), f.workTwice, client.WithID("spent")), client.ReasonLost)
	expectAbort(t, f.Client.Transaction(t.Context(), f.work, client.WithID("spent")), client.ReasonLost)
	f.expect("1")
}

func (f fixture) nested(t *testing.T) {
	ignoring := func(inner error) error {
		return f.Client.Transaction(t.Context(), func(ctx context.Context) error {
			if _, err := f.Client.Begin(ctx); err == nil {
				t.Error("Begin succeeded in a transaction")
			}
			_ = f.Client.Transaction(ctx, func(ctx context.Context) error { return cmp.Or(f.work(ctx), inner) })
			return f.work(ctx)
		}, patient)
	}
	expectAbort(t, ignoring(io.EOF), client.ReasonRollbackOnly)
	must(t, ignoring(nil))
	f.expect("2")
}

func (f fixture) submit(t *testing.T) {
	payload := fmt.Appendf(nil, `{"ops":[{"op":"add","key":%q,"delta":1,"max":1},{"op":"get","key":%[1]q}]}`, t.Name())
	req := client.Request{Timeout: time.Minute, WaitCompleted: true, Branches: []client.Branch{{Participant: "a", Payload: payload}, {Participant: "b", Payload: payload}}}
	resp, err := f.Client.Submit(t.Context(), req)
	if must(t, err); !strings.Contains(string(resp.Results["b"]), `"value":1`) || resp.Pending != nil {
		t.Errorf("response %+v", resp)
	}
	_, err = f.Client.Submit(t.Context(), req)
	expectAbort(t, err, client.ReasonCondition)
	req.ID = resp.ID
	_, err = f.Client.Submit(t.Context(), req)
	must(t, err)
	f.expect("1")
}

// overHTTP is a caller without a library. test/e2e runs the documented curl commands.
func (f fixture) overHTTP(t *testing.T) {
	server := httptest.NewServer(f.a.handler("a"))
	defer server.Close()
	receipt := func(transaction string) string {
		header := http.Header{"Concordat-Transaction": {transaction}, "Concordat-Options": {"idle-timeout-ms=60000"}}
		r := cluster.Request(t.Context(), http.MethodPost, server.URL, header, fmt.Sprintf(`{"key": %q}`, t.Name()))
		r.Expect(t, http.StatusOK)
		return r.Header.Get("Concordat-Receipt")
	}
	post := func(path, format string, args ...any) cluster.Response {
		return cluster.Request(t.Context(), http.MethodPost, "https://"+f.Follower().HTTP+"/v1/transactions"+path, nil, fmt.Sprintf(format, args...))
	}
	post("/h:release", `{"run": "firstrun", "receipts": [%q, "gone=00000000.1.0000000000000000"]}`, receipt("h/firstrun")).Expect(t, http.StatusOK, `"pending":["gone"]`)
	f.expect("")
	one, two := receipt("h/secondrun"), receipt("h/secondrun")
	post("/h:release", `{"run": "firstrun", "receipts": [%q]}`, one).Expect(t, http.StatusOK) // late; must not end the second run
	post("/h:release", `{"receipts": [%q]}`, one).Expect(t, http.StatusBadRequest, `"field":"run"`)
	post("", `{"receipts": [%q]}`, one).Expect(t, http.StatusBadRequest, `"field":"id"`)
	post("", `{"id": "h", "receipts": [%q, ""]}`, one).Expect(t, http.StatusBadRequest, `"field":"receipts"`)
	post("", `{"id": "h", "receipts": ["none"]}`).Expect(t, http.StatusBadRequest, "nothing to commit")
	post("", `{"id": "h", "receipts": [%q, "rollback-only"]}`, one).Expect(t, http.StatusBadRequest, "release the run")
	const mixed = `{"id": "h", "receipts": [%q, "none", %q], "branches": [{"participant": %q, "payload": {"ops":[{"op":"add","key":%q,"delta":2}]}}]}`
	post("", mixed, one, two, "a", t.Name()).Expect(t, http.StatusBadRequest, "a participant without receipts")
	post("", mixed, one, two, "b", t.Name()).Expect(t, http.StatusOK, `"outcome":"COMMIT"`)
	post("", mixed, two, one, "b", t.Name()).Expect(t, http.StatusOK, `"outcome":"COMMIT"`)
	f.expect("2")
}

// The commands show an open branch with its owner, its age and the read that it blocks.
func (f fixture) commands(t *testing.T) {
	tx := f.begin(f.work)
	var waiter sync.WaitGroup
	waiter.Go(func() {
		_, _ = f.a.store.(*kv.Store).Read(t.Context(), &pb.ReadRequest{Keys: []string{t.Name()}})
	})
	for command, want := range map[string]string{
		"participants census":   `a +` + tx.ID() + ` +127.0.0.1:\d+ +\d.* \(read\)`,
		"tx explain " + tx.ID(): `a opened a branch at 127.0.0.1:\d+, \d.* ago.*blocks: \(read\)`,
	} {
		cluster.Eventually(t, cluster.Patience, command+" prints "+want, func() bool {
			out, _ := exec.Command(cluster.Program("concordat"), append(strings.Fields(command), "--nodes", f.Nodes[0].RPC)...).CombinedOutput()
			return regexp.MustCompile(want).Match(out)
		})
	}
	must(t, tx.Rollback(t.Context()))
	waiter.Wait()
}
