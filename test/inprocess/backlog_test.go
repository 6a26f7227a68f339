package inprocess

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// A new leader delivers a backlog in batches. Each branch has its own result, errors and retries, and neither a stuck
// branch nor a participant without batches holds up the others.
func TestBacklog(t *testing.T) {
	testgroup.Race(t)
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		const n = 40
		env := newEnv(t, options{}, "batches", "plain")
		batches, plain := env.participants["batches"], env.participants["plain"]
		plain.noBatch.Store(true)
		refuse := func(context.Context, func() error) error { return errors.New("not now") }
		batches.on(commit, refuse)
		plain.on(commit, refuse)
		for i := range n {
			id := fmt.Sprint("t", i)
			env.mustCommit(request(id, pb.Wait_DECIDED, branch("batches", add(id, 1)), branch("plain", add(id, 1))))
		}
		env.crashNodes()
		stuck := make(chan struct{})
		batches.on(commit, func(ctx context.Context, next func() error) error {
			switch ctx.Value(committedID{}) {
			case "t10":
				select {
				case <-stuck:
				case <-ctx.Done():
					return ctx.Err()
				}
			case "t11":
				return errors.New("the disk is full")
			case "t12":
				return errNoTrace
			}
			return next()
		})
		plain.on(commit, nil)
		env.startNodes()
		env.waitUntil("all but the stuck and the failing one are finished", func() (ok bool) {
			env.view(env.leader(), func(m *fsm.Machine) {
				ok = m.UnfinishedCount() == 2 && slices.Equal(m.NeedsOperator(), []string{"t12"})
			})
			return ok
		})
		if got := batches.batched.Load(); got < n {
			t.Errorf("%d of %d decisions came in batches", got, n)
		}
		env.waitUntil("the failing branch shows its error, and the heuristic one is counted", func() bool {
			r, err := env.client.Get(env.ctx(), &pb.GetRequest{Id: "t11"})
			return err == nil && strings.Contains(r.GetBranches()[0].GetLastError(), "the disk is full") &&
				env.metric(0, "concordat_heuristic_total", `participant="batches"`) > 0
		})
		close(stuck)
		batches.on(commit, nil)
		env.awaitFinished()
		for _, id := range []string{"t0", "t10", "t11", "t39"} {
			batches.wantValue(id, "1")
			plain.wantValue(id, "1")
		}
	})
}

// A request can attach to a transaction of the backlog, which counts as in doubt until it is finished.
func TestAttachToBacklog(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{node: func(c *node.Config) { c.CallTimeout = waitTimeout }}, "p")
		p := env.participants["p"]
		committing := p.hold(commit, nil)
		for _, id := range []string{"attached", "other"} {
			env.mustCommit(request(id, pb.Wait_DECIDED, branch("p", add(id, 1))))
		}
		env.crashNodes()
		arrived := make(chan struct{})
		p.beforeBatch.Store(&arrived)
		env.startNodes()
		env.leader()
		if r, err := env.client.Get(env.ctx(), &pb.GetRequest{Id: "attached"}); r.GetState() != pb.State_STATE_COMMITTING {
			t.Errorf("%v, %v", r, err)
		}
		end := env.submitAsync(request("attached", pb.Wait_COMPLETED, branch("p", add("attached", 1))))
		if n := env.metric(0, "concordat_in_doubt", ""); n != 2 {
			t.Errorf("%g are in doubt", n)
		}
		committing.release()
		close(arrived)
		if r := env.awaitOutcome(end, pb.Outcome_COMMIT); len(r.GetPending()) > 0 {
			t.Errorf("the Submit did not wait: %v", r)
		}
		env.waitUntil("none is in doubt, and both are counted once", func() bool {
			return env.metric(0, "concordat_in_doubt", "") == 0 && env.metric(0, "concordat_resumed_transactions_open", "") == 0
		})
		env.awaitIdle()
	})
}

// A record that waits for one batch does not know which other participants have applied it, so it raises no alert.
func TestLookingAtTheBacklogRaisesNoAlert(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{node: func(c *node.Config) { c.CallTimeout, c.AlertAfter = waitTimeout, 400*time.Millisecond }}, "healthy", "slow")
		slow := env.participants["slow"]
		slow.on(commit, func(context.Context, func() error) error { return errors.New("not now") })
		env.mustCommit(request("old", pb.Wait_DECIDED, branch("healthy", add("old", 1)), branch("slow", add("old", 1))))
		env.crashNodes()
		arrived := make(chan struct{})
		defer close(arrived)
		slow.beforeBatch.Store(&arrived)
		env.startNodes()
		env.leader()
		_, err := env.client.Get(env.ctx(), &pb.GetRequest{Id: "old"})
		env.must(err)
		env.mustCommit(request("new", pb.Wait_DECIDED, branch("slow", add("new", 1))))
		env.waitUntil("an alert names the newer one", func() bool { return slices.Contains(env.alert("undelivered", "slow").GetTransactions(), "new") })
		if a := env.alert("undelivered", "healthy"); a != nil {
			t.Error(a)
		}
	})
}

// Whichever request names a record that waits for its batch, the record is finished and counted once. The records are
// of an older generation, so an operator may repeat their decision.
func TestRequestsDuringTheBacklog(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{node: func(c *node.Config) { c.CallTimeout = waitTimeout }}, "p")
		p := env.participants["p"]
		c := env.client
		work := func(id string, wait pb.Wait) *pb.SubmitRequest { return request(id, wait, branch("p", add(id, 1))) }
		requests := map[string]func(id string) (any, error){
			"none":   func(string) (any, error) { return nil, nil },
			"get":    func(id string) (any, error) { return c.Get(env.ctx(), &pb.GetRequest{Id: id}) },
			"submit": func(id string) (any, error) { return c.Submit(env.ctx(), work(id, pb.Wait_DECIDED)) },
			"abort":  func(id string) (any, error) { return c.Abort(env.ctx(), &pb.AbortRequest{Id: id}) },
			"retry":  func(id string) (any, error) { return env.coordinator(0).Retry(env.ctx(), &pb.RetryRequest{Id: id}) },
			"decide": func(id string) (any, error) { return env.resolve(id, pb.Outcome_COMMIT) },
			"give-up": func(id string) (any, error) {
				return c.Resolve(env.ctx(), &pb.ResolveRequest{Id: id, GiveUp: []string{"p"}})
			},
		}
		p.on(commit, func(ctx context.Context, next func() error) error {
			if ctx.Value(committedID{}) != "lost" {
				return errors.New("not now")
			}
			return next()
		})
		for id := range requests {
			env.mustCommit(work(id, pb.Wait_DECIDED))
		}
		restore := env.copyNodes()
		env.mustCommit(work("lost", pb.Wait_COMPLETED))
		restore()
		arrived := make(chan struct{})
		p.beforeBatch.Store(&arrived)
		p.on(commit, nil)
		env.startNodes()
		env.waitUntil("a new generation has begun", func() bool { return env.generation() == 2 })
		for id, send := range requests {
			if _, err := send(id); err != nil {
				t.Errorf("%s: %v", id, err)
			}
		}
		env.mustCommit(work("later", pb.Wait_COMPLETED))
		env.waitUntil("a driver that a request had started would have finished", func() bool { return env.state(0, "later").State.Finished() })
		close(arrived)
		env.awaitIdle()
		env.waitUntil("none is in doubt, and each is counted once", func() bool {
			return env.metric(0, "concordat_in_doubt", "") == 0 && env.metric(0, "concordat_resumed_transactions_open", "") == 0
		})
	})
}
