package e2e

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/seed"
)

// thinkTime is the pause between the transactions of one caller. Without it, a load uses all processors.
const thinkTime = 40 * time.Millisecond

// audited is a cluster with the participants seats and payments, which counts the transactions of a test.
type audited struct {
	*cluster.Cluster
	t         *testing.T
	submitted atomic.Int64
}

// startAudited starts three nodes, seats, payments and the other participants in cfg.
func startAudited(t *testing.T, cfg localcluster.Config) *audited {
	cfg.Participants = append(cfg.Participants, "seats", "payments")
	return &audited{t: t, Cluster: cluster.Start(t, cfg)}
}

// branches returns the next transaction, which must commit. It adds 1 to a new key at both participants.
func (c *audited) branches() []*pb.Branch {
	op := fmt.Sprintf(`{"op":"add","key":"load/%d","delta":1}`, c.submitted.Add(1))
	return []*pb.Branch{cluster.Branch("seats", op), cluster.Branch("payments", op)}
}

// submit runs the next transaction. Any result but COMMIT fails the test.
func (c *audited) submit(through *client.Client) { commit(c.t, through, c.branches()...) }

// voteTimeout is long enough for a busy machine, and short enough to detect an operation that stalls the votes.
const voteTimeout = 15 * time.Second

// commit runs a transaction until it is completed. Any result but COMMIT fails the test, and returns false.
func commit(t *testing.T, through *client.Client, branches ...*pb.Branch) bool {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 2*cluster.Patience)
	defer cancel()
	r, err := through.Submit(ctx, &pb.SubmitRequest{Branches: branches, Wait: pb.Wait_COMPLETED, Timeout: durationpb.New(voteTimeout)})
	if r.GetOutcome() != pb.Outcome_COMMIT {
		t.Errorf("%v, %v", r, err)
	}
	return r.GetOutcome() == pb.Outcome_COMMIT
}

// audit checks that every transaction was applied once at both participants, and that the nodes agree.
func (c *audited) audit() {
	c.t.Helper()
	c.Settled(cluster.Patience)
	for _, name := range []string{"seats", "payments"} {
		found := slices.Collect(maps.Values(c.Scan(name, "load/")))
		if !slices.Equal(found, slices.Repeat([]string{"1"}, int(c.submitted.Load()))) {
			c.t.Errorf("after %d transactions, %s has %d keys: %v", c.submitted.Load(), name, len(found), found)
		}
	}
}

// load is a set of callers that repeat a call.
type load struct {
	t       *testing.T
	calls   []atomic.Int64 // by caller
	stopped atomic.Bool
	callers sync.WaitGroup
}

// startLoad starts callers that run until stop, or until the test fails or ends.
func startLoad(t *testing.T, callers int, call func(caller int)) *load {
	l := &load{t: t, calls: make([]atomic.Int64, callers)}
	for i := range callers {
		l.callers.Go(func() {
			for ; !l.stopped.Load() && !t.Failed(); time.Sleep(time.Duration(seed.Rand.Int64N(int64(2 * thinkTime)))) { // paces the load
				call(i)
				l.calls[i].Add(1)
			}
		})
	}
	t.Cleanup(l.stop)
	return l
}

// awaitProgress waits until every caller has started and completed a call.
func (l *load) awaitProgress() {
	l.t.Helper()
	before := make([]int64, len(l.calls))
	for i := range before {
		before[i] = l.calls[i].Load()
	}
	for i := range before {
		eventually.True(l.t, "the load continues", func() bool { return l.calls[i].Load() >= before[i]+2 || l.t.Failed() })
	}
}

func (l *load) stop() {
	l.stopped.Store(true)
	l.callers.Wait()
}
