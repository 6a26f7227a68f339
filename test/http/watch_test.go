package http

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// event is one server-sent event.
type event struct {
	ID, Name string
	Data     struct {
		Kind, Token string
		Transaction struct{ ID, State string }
		Error       apiError
	}
}

// reader reads server-sent events like a browser behind a load balancer: when a stream ends, it reconnects to the
// next node with the last event id.
type reader struct {
	nodes []string // addresses, used round-robin
	query string

	mu       sync.Mutex
	events   []event
	last     string
	streams  int
	rejected error // a permanent error
}

// follow reads until the test ends.
func (env *testEnv) follow(r *reader) *reader {
	ctx, cancel := context.WithCancel(context.Background())
	var reading sync.WaitGroup
	reading.Go(func() {
		for ctx.Err() == nil && r.rejected == nil {
			r.mu.Lock()
			r.streams++
			r.mu.Unlock()
			if err := r.read(ctx); err != nil {
				r.mu.Lock()
				r.rejected = err
				r.mu.Unlock()
			}
			time.Sleep(20 * time.Millisecond) // reconnection delay
		}
	})
	env.t.Cleanup(func() {
		cancel()
		reading.Wait()
		if r.rejected != nil {
			env.t.Errorf("the events ended: %v", r.rejected)
		}
	})
	return r
}

// watch follows the events of one node, and returns after the first event.
func (env *testEnv) watch(node int, query string) *reader {
	env.t.Helper()
	r := env.follow(&reader{nodes: []string{env.Nodes[node].HTTP}, query: query})
	eventually.True(env.t, "the events have begun", func() bool {
		r.mu.Lock()
		defer r.mu.Unlock()
		return len(r.events) > 0 || r.rejected != nil
	})
	return r
}

// node returns the index of the node being read.
func (r *reader) node() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.streams % len(r.nodes)
}

// read follows one stream to its end.
func (r *reader) read(ctx context.Context) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+r.nodes[r.node()]+"/v1/transactions:watch"+r.query, nil)
	if err != nil {
		return err
	}
	req.Header.Set("Accept", "text/event-stream")
	if r.last != "" {
		req.Header.Set("Last-Event-ID", r.last)
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil // no process listens there
	}
	defer resp.Body.Close()
	switch {
	case resp.StatusCode == http.StatusServiceUnavailable, resp.StatusCode == http.StatusTooManyRequests:
		return nil
	case resp.StatusCode != http.StatusOK, resp.Header.Get("Content-Type") != "text/event-stream":
		text, err := io.ReadAll(resp.Body)
		return fmt.Errorf("%d %v %s %w", resp.StatusCode, resp.Header, text, err)
	}
	var one event // complete at the next empty line
	lines := bufio.NewScanner(resp.Body)
	lines.Buffer(nil, 1<<20)
	for lines.Scan() {
		switch name, value, _ := strings.Cut(lines.Text(), ": "); name {
		case "id":
			one.ID = value
		case "event":
			one.Name = value
		case "data":
			if err := json.Unmarshal([]byte(value), &one.Data); err != nil {
				return fmt.Errorf("%q: %w", value, err)
			}
		case "":
			r.add(one)
			one = event{}
		}
	}
	return nil
}

func (r *reader) add(one event) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if one.Name != "" {
		r.events = append(r.events, one)
	}
	if one.ID != "" {
		r.last = one.ID
	}
}

// named returns the events received so far that have the given name.
func (r *reader) named(name string) []event {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(r.events), func(e event) bool { return e.Name != name })
}

// changes returns "id STATE" for each change received.
func (r *reader) changes() []string { return states(r.named("changed")) }

func states(events []event) (list []string) {
	for _, e := range events {
		list = append(list, e.Data.Transaction.ID+" "+strings.TrimPrefix(e.Data.Transaction.State, "STATE_"))
	}
	return list
}

// TestWatch covers filters, existing transactions and resumption.
func TestWatch(t *testing.T) {
	t.Parallel()
	env := fresh(t, "seats", "payments")
	i := env.follower()
	release := env.hold("payments")
	env.beginHeld(i, `payments {"op": "get", "key": "n"}`)
	all, one := env.watch(i, ""), env.watch(env.leader(), "?id=b")
	there := env.watch(i, "?existing=true")
	ends := env.watch(i, "?state=committed&state=aborted&participant=seats")
	for _, id := range []string{"a", "b"} {
		env.submit(i, `"id": "`+id+`", "wait": "COMPLETED", `, `seats {"op": "add", "key": "n", "delta": 1}`).Expect(t, http.StatusOK, `"outcome":"COMMIT"`)
	}
	env.post(i, "/v1/transactions/c:abort", "").Expect(t, http.StatusOK)
	release()
	changes := func(id string) []string { return []string{id + " PREPARING", id + " COMMITTING", id + " COMMITTED"} }
	everything := slices.Concat(changes("a"), changes("b"), []string{"c ABORTED", "held COMMITTED", "held COMMITTING"})
	for name, x := range map[string]struct {
		r              *reader
		want, existing []string
	}{
		"all": {all, everything, nil}, "one": {one, changes("b"), nil}, "existing": {there, everything, []string{"held PREPARING"}},
		"ends": {ends, []string{"a COMMITTED", "b COMMITTED"}, nil},
	} {
		eventually.True(env.t, name+": the events are there", func() bool { return len(x.r.changes()) >= len(x.want) })
		// Finish is logged lazily, so "b COMMITTED" and "c ABORTED" may arrive in either order.
		got := slices.Sorted(slices.Values(x.r.changes()))
		want := slices.Sorted(slices.Values(x.want))
		if existing := states(x.r.named("existing")); !slices.Equal(got, want) || !slices.Equal(existing, x.existing) {
			t.Errorf("%s: %v and %v, want %v and %v", name, got, existing, want, x.existing)
		}
		for _, e := range x.r.named("changed") {
			if e.ID == "" || e.ID != e.Data.Token || !strings.EqualFold(e.Name, e.Data.Kind) {
				t.Errorf("%s: %+v", name, e)
			}
		}
	}
	eventually.True(env.t, "bookmarks come while nothing happens", func() bool { return len(one.named("bookmark")) > 2 })
	// A stream resumes after any event, at any node, by header or parameter. The header takes precedence.
	seen := all.named("changed")
	readers := map[*reader]int{}
	for k, e := range seen {
		nodes := []string{env.Nodes[k%3].HTTP}
		for _, r := range []*reader{{last: e.ID}, {query: "?resume=" + e.ID}, {last: e.ID, query: "?resume=" + seen[0].ID}} {
			r.nodes = nodes
			readers[env.follow(r)] = k
		}
	}
	for r, k := range readers {
		want := states(seen[k+1:])
		eventually.True(env.t, "the rest has come", func() bool { return len(r.changes()) >= len(want) && len(r.named("bookmark")) > 0 })
		if got := r.changes(); !slices.Equal(got, want) {
			t.Errorf("after %s, query %q: %v, want %v", seen[k].ID, r.query, got, want)
		}
	}
}

// Invalid watches, and watches above the limit, get ordinary error responses.
func TestWatchRefuses(t *testing.T) {
	env := shared(t)
	for query, field := range map[string]string{
		"?id=a/b": "id", "?state=x": "state", "?participant=A": "participant", "?resume=1-": "resume", "?resume=1&existing=true": "existing", "?existing=1": "existing",
	} {
		expectRejected(t, env.get(0, "/v1/transactions:watch"+query), http.StatusBadRequest, field)
	}
	var open []*http.Response
	status := func() int {
		resp, err := http.Get("https://" + env.Nodes[0].HTTP + "/v1/transactions:watch")
		if err != nil {
			t.Fatal(err)
		}
		open = append(open, resp)
		return resp.StatusCode
	}
	closeAll := func() {
		for _, resp := range open {
			resp.Body.Close()
		}
	}
	defer closeAll()
	for status() == http.StatusOK && len(open) < 200 {
	}
	if last := open[len(open)-1]; last.StatusCode != http.StatusTooManyRequests || last.Header.Get("Retry-After") == "" {
		t.Fatalf("stream %d: %d", len(open), last.StatusCode)
	}
	closeAll()
	eventually.True(env.t, "a slot is free again", func() bool { return status() == http.StatusOK })
}

// A client whose node is repeatedly killed or shut down resumes at another node. It receives every change exactly
// once and in order.
func TestWatchSurvivesItsNode(t *testing.T) {
	t.Parallel()
	env := fresh(t, "seats", "payments")
	r := &reader{}
	for _, n := range env.Nodes {
		r.nodes = append(r.nodes, n.HTTP)
	}
	env.follow(r)
	eventually.True(env.t, "the events have begun", func() bool { return len(r.named("bookmark")) > 0 })
	var want []string
	for round := range 6 {
		n := env.Nodes[r.node()]
		errorsBefore := len(r.named("error"))
		if round%2 == 0 {
			eventually.True(env.t, n.ID+" leads", func() bool {
				_, err := env.Client.TransferLeadership(cluster.Within(t, 5*time.Second), n.ID)
				return err == nil
			})
		}
		for k := range 20 {
			id := fmt.Sprintf("r%d-%02d", round, k)
			resp, err := env.Client.Submit(cluster.Within(t, cluster.Patience), &pb.SubmitRequest{Id: &id, Branches: []*pb.Branch{
				cluster.Branch("seats", `{"op":"put","key":"`+id+`","value":1}`),
				cluster.Branch("payments", fmt.Sprintf(`{"op":"check","key":"none","exists":%t}`, k%3 == 0)),
			}})
			if err != nil {
				t.Fatal(err)
			}
			if want = append(want, id+" PREPARING", id+" COMMITTING", id+" COMMITTED"); resp.GetOutcome() == pb.Outcome_ABORT {
				want = append(want[:len(want)-2], id+" ABORTING", id+" ABORTED")
			}
			switch {
			case k != 10:
			case round%2 == 0:
				env.Kill(n.Process)
			default:
				if err := n.Stop(10 * time.Second); err != nil {
					t.Error(err)
				}
			}
		}
		eventually.True(env.t, "every change is delivered", func() bool { return len(r.changes()) >= len(want) })
		if round%2 == 1 { // a node that shuts down says so to its readers
			if e := r.named("error"); len(e) == errorsBefore || e[errorsBefore].Data.Error.Details["reason"] != "SHUTTING_DOWN" || e[errorsBefore].ID != "" {
				t.Errorf("got %+v", e)
			}
		}
		env.Restart(n.Process)
		eventually.True(env.t, n.ID+" is back", func() bool { return env.get(slices.Index(env.Nodes, n), "/readyz").Status == http.StatusOK })
	}
	// Order is checked only within each transaction.
	got := r.changes()
	slices.SortStableFunc(got, func(a, b string) int { return strings.Compare(a[:5], b[:5]) })
	if !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
