package inprocess

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// observer records the events of a background Watch.
type observer struct {
	env    *testEnv
	cancel context.CancelFunc
	done   chan error

	mu     sync.Mutex
	events []*pb.WatchEvent
}

func (env *testEnv) observe(req *pb.WatchRequest) *observer {
	env.t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	env.t.Cleanup(cancel)
	o := &observer{env: env, cancel: cancel, done: make(chan error, 1)}
	client := env.newClient(env.addresses()...)
	go func() {
		o.done <- client.Watch(ctx, req, func(e *pb.WatchEvent) error {
			o.mu.Lock()
			defer o.mu.Unlock()
			o.events = append(o.events, e)
			return nil
		})
	}()
	return o
}

func (o *observer) seen() []*pb.WatchEvent {
	o.mu.Lock()
	defer o.mu.Unlock()
	return slices.Clone(o.events)
}

// position returns the position of the last token, or zero.
func (o *observer) position() (p fsm.Position) {
	for _, e := range slices.Backward(o.seen()) {
		if p, err := fsm.ParsePosition(e.GetToken()); err == nil {
			return p
		}
	}
	return p
}

// awaitStart waits for the first token. No later change can be missed.
func (o *observer) awaitStart() (p fsm.Position) {
	o.env.t.Helper()
	o.env.waitUntil("the watch has begun", func() bool {
		p = o.position()
		return p.Index > 0
	})
	return p
}

// catchUp waits until the watch has reached node i's applied index.
func (o *observer) catchUp(i int) {
	o.env.t.Helper()
	var index uint64
	o.env.view(i, func(m *fsm.Machine) { index = m.Index() })
	o.env.waitUntil(fmt.Sprintf("the watch reaches entry %d", index), func() bool { return o.position().Index >= index })
}

// wantChanges stops the watch and checks that it delivered exactly these changes, in order.
func (o *observer) wantChanges(i int, want []string) {
	o.env.t.Helper()
	o.catchUp(i)
	o.cancel()
	o.env.wantError(<-o.done, rpc.ReasonCancelled)
	var got []string
	for _, e := range o.seen() {
		if e.GetKind() == pb.WatchEvent_CHANGED {
			got = append(got, e.GetToken())
		}
	}
	for i := range max(len(got), len(want)) {
		if i >= len(got) || i >= len(want) || got[i] != want[i] {
			o.env.t.Errorf("got %d changes, the log has %d; they differ at %d", len(got), len(want), i)
			return
		}
	}
}

// logged returns the tokens of the changes after a position in node i's state.
func (env *testEnv) logged(i int, after fsm.Position) (list []string) {
	env.t.Helper()
	env.view(i, func(m *fsm.Machine) {
		changes, more, err := m.Changes(after, 1_000_000)
		if err != nil || more {
			env.t.Fatalf("more %v, %v", more, err)
		}
		for _, c := range changes {
			list = append(list, c.Position.String())
		}
	})
	return list
}

// Each event shows the transaction as of that state. With Existing, unfinished transactions come first.
func TestWatchOne(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "seats", "payments")
		gate := env.participants["seats"].hold(commit, nil)
		end := env.submitAsync(request("held", pb.Wait_COMPLETED, branch("seats", add("n", 1)), branch("payments", get("n"))))
		env.waitUntil("it is committing", gate.occupied)
		later := env.observe(&pb.WatchRequest{Id: "later"})
		later.awaitStart()
		here := env.observe(&pb.WatchRequest{Existing: true})
		here.awaitStart()
		env.mustCommit(request("later", pb.Wait_COMPLETED, branch("payments", add("n", 1))))
		env.waitUntil("its Finish is logged", func() bool { return env.state(0, "later").State == fsm.Committed })
		gate.release()
		env.awaitOutcome(end, pb.Outcome_COMMIT)
		env.awaitIdle()
		shorten := func(o *observer) (list []string) {
			o.catchUp(0)
			for _, e := range o.seen() {
				x := e.GetTransaction()
				if x == nil {
					continue
				}
				list = append(list, fmt.Sprintf("%s %s %s, %d pending", e.GetKind(), x.GetId(), x.GetState(), len(x.GetPending())))
				if x.GetBegunAt() == nil || (x.GetFinishedAt() != nil) != (x.GetState() == pb.State_STATE_COMMITTED) {
					t.Errorf("times of %v", x)
				}
				for _, b := range x.GetBranches() {
					if b.GetResult() != nil || (b.GetVote() != 0) != (x.GetState() != pb.State_STATE_PREPARING) {
						t.Errorf("%s: %v", x.GetState(), b)
					}
				}
			}
			return list
		}
		want := []string{
			"CHANGED later STATE_PREPARING, 0 pending", "CHANGED later STATE_COMMITTING, 1 pending", "CHANGED later STATE_COMMITTED, 0 pending",
		}
		if got := shorten(later); !slices.Equal(got, want) {
			t.Errorf("got %q", got)
		}
		want = append([]string{"EXISTING held STATE_COMMITTING, 2 pending"}, append(want, "CHANGED held STATE_COMMITTED, 0 pending")...)
		if got := shorten(here); !slices.Equal(got, want) {
			t.Errorf("got %q", got)
		}
	})
}

// Watch rejects invalid requests, clients of another cluster, expired tokens, and watches above the limit.
func TestWatchRefuses(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{node: func(c *node.Config) { c.Retention = node.Retention{Age: time.Hour, Count: 2} }}, "seats")
		token := env.observe(&pb.WatchRequest{}).awaitStart().String()
		for i := range 5 {
			env.mustCommit(request(fmt.Sprintf("t-%d", i), pb.Wait_COMPLETED, branch("seats", add("n", 1))))
		}
		env.waitUntil("the first are forgotten", func() bool { return env.state(0, "t-0") == nil })
		c := env.coordinator(0)
		watch := func(ctx context.Context, req *pb.WatchRequest) error {
			stream, err := c.Watch(ctx, req)
			if err == nil {
				_, err = stream.Recv()
			}
			return err
		}
		for part, test := range map[string]struct {
			req    *pb.WatchRequest
			reason rpc.ErrorReason
		}{
			"id":          {&pb.WatchRequest{Id: "a b"}, rpc.ReasonInvalidArgument},
			"states":      {&pb.WatchRequest{States: []pb.State{9}}, rpc.ReasonInvalidArgument},
			"participant": {&pb.WatchRequest{Participant: "A"}, rpc.ReasonInvalidArgument},
			"resume":      {&pb.WatchRequest{Resume: "x"}, rpc.ReasonInvalidArgument},
			"existing":    {&pb.WatchRequest{Resume: "1", Existing: true}, rpc.ReasonInvalidArgument},
			"forgotten":   {&pb.WatchRequest{Resume: token}, rpc.ReasonExpired},
			"1000000":     {&pb.WatchRequest{Resume: "1000000"}, rpc.ReasonNotReady},
		} {
			env.wantError(watch(env.ctx(), test.req), test.reason, part)
		}
		other := metadata.AppendToOutgoingContext(env.ctx(), rpc.ClusterKey, "another")
		env.wantError(watch(other, &pb.WatchRequest{}), rpc.ReasonNotLeader, "belongs to cluster")
		_, err := c.Submit(other, request("a", pb.Wait_DECIDED, branch("seats", add("n", 1))))
		env.wantError(err, rpc.ReasonNotLeader, "belongs to cluster")

		ctx, cancel := context.WithCancel(env.ctx())
		for n := 0; err == nil || rpc.ReasonOf(err) == rpc.ReasonNotLeader; n++ {
			if err = watch(ctx, &pb.WatchRequest{}); n > 64 {
				t.Fatal("there is no limit")
			}
		}
		env.wantError(err, rpc.ReasonOverloaded, "64")
		cancel()
		env.observe(&pb.WatchRequest{}).awaitStart()
		failed := errors.New("enough")
		if err := env.client.Watch(env.ctx(), &pb.WatchRequest{}, func(*pb.WatchEvent) error { return failed }); !errors.Is(err, failed) {
			t.Errorf("the reader's error came back as %v", err)
		}
	})
}
