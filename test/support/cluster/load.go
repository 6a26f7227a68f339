package cluster

import (
	"context"
	"fmt"
	"maps"
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

const loadWorkers = 4

// Load runs transactions that must all commit. Each worker increments its own key at every participant.
type Load struct {
	c            *Cluster
	participants []string
	commits      [loadWorkers]atomic.Int64
	stopping     atomic.Bool
	workers      sync.WaitGroup
}

// StartLoad starts a Load on KV participants. The test fails if a transaction aborts or its outcome is unknown.
func (c *Cluster) StartLoad(participants ...string) *Load {
	l := &Load{c: c, participants: participants}
	for worker := range loadWorkers {
		l.workers.Go(func() { l.run(worker) })
	}
	c.T.Cleanup(l.stop)
	return l
}

func (l *Load) run(worker int) {
	req := &pb.SubmitRequest{Wait: pb.Wait_COMPLETED, Timeout: durationpb.New(Patience)}
	for _, name := range l.participants {
		req.Branches = append(req.Branches, Branch(name, fmt.Sprintf(`{"op":"add","key":"load/%d","delta":1}`, worker)))
	}
	for !l.stopping.Load() {
		ctx, cancel := context.WithTimeout(l.c.T.Context(), 2*Patience)
		resp, err := l.c.Client.Submit(ctx, req)
		cancel()
		if resp.GetOutcome() != pb.Outcome_COMMIT {
			l.c.T.Errorf("a transaction of the load did not commit: %v, %v", resp, err)
			return
		}
		l.commits[worker].Add(1)
	}
}

// AwaitProgress waits until every worker has committed several more transactions.
func (l *Load) AwaitProgress() {
	l.c.T.Helper()
	for worker := range l.commits {
		want := l.commits[worker].Load() + 5
		eventually.True(l.c.T, "the load commits", func() bool { return l.commits[worker].Load() >= want })
	}
}

func (l *Load) stop() {
	l.stopping.Store(true)
	l.workers.Wait()
}

// Finish stops the load. It checks that every participant has applied each commit once, and that all nodes have
// the same state.
func (l *Load) Finish() {
	l.c.T.Helper()
	l.stop()
	l.c.Settled(Patience)
	want := map[string]string{}
	for worker := range l.commits {
		want[fmt.Sprint("load/", worker)] = fmt.Sprint(l.commits[worker].Load())
	}
	l.c.T.Logf("commits by worker: %v", want)
	for _, name := range l.participants {
		if got := l.c.Scan(name, "load/"); !maps.Equal(got, want) {
			l.c.T.Errorf("%s has applied %v", name, got)
		}
	}
}
