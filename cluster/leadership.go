package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/internal/retry"
)

// Leadership is one period in which this node leads. It starts when the barrier is applied.
type Leadership struct {
	// Term and Index identify the Establish entry. This node has applied it and all earlier entries.
	Term, Index uint64
	// Continued means that this process's previous leadership had the same term. This happens when a loss is
	// noticed only after reelection. Counters that are unique per term must then continue, not restart.
	Continued bool
	// PreviousHeard is when the last message of the previous leader arrived. It is zero if this process has received
	// none, or was the previous leader itself.
	PreviousHeard time.Time

	start time.Time
}

// RunLeadership calls lead for each leadership of this node, until ctx is done or the replica stops, and returns
// the cause. After each election it applies the barrier, enables proposals and calls lead. When leadership ends,
// it cancels lead's context, rejects queued commands, and waits for lead and for the entry in flight, so
// leaderships never overlap. lead must not return before its context is done. Call RunLeadership only once.
func (r *Replica) RunLeadership(ctx context.Context, lead func(ctx context.Context, l Leadership)) (err error) {
	for elected := false; err == nil; {
		leading, end := context.WithCancel(ctx)
		var task sync.WaitGroup
		if elected {
			task.Go(func() {
				if l := r.establish(ctx, leading); l != nil {
					r.leadOnce(leading, l, lead)
				}
			})
		}
		select {
		case elected = <-r.changes: // true after true is a loss followed by a reelection
		case <-r.gaveWay: // Raft reports the loss only after its lease, or never if its main loop is stuck
			elected = r.leads(r.raft.Load().CurrentTerm())
		case <-ctx.Done():
			err = fmt.Errorf("leadership: %w", ctx.Err())
		case <-r.alive.Done():
			err = cmp.Or(r.fail.error(), ErrClosed)
		}
		end()
		task.Wait()
	}
	return err
}

// leadOnce accepts proposals and runs lead until leading is done.
func (r *Replica) leadOnce(leading context.Context, l *Leadership, lead func(context.Context, Leadership)) {
	r.leading.Store(l)
	r.proposer.enable(l.Term)
	trySend(r.beganLeading, struct{}{})
	r.cfg.Logger.Info("leading", "node", r.cfg.NodeID, "term", l.Term, "index", l.Index, "continued", l.Continued)

	var task sync.WaitGroup
	task.Go(func() { lead(leading, *l) })
	<-leading.Done()
	r.lastTerm = l.Term
	r.lastLed = time.Now()
	r.leading.Store(nil)
	r.proposer.disable()
	task.Wait()
	<-r.proposer.whenIdle() // the entry completes, fails or is abandoned in bounded time
	r.cfg.Logger.Info("no longer leading", "node", r.cfg.NodeID, "term", l.Term)
}

// establish proposes the barrier and waits until it is applied, which implies that all earlier entries are
// applied. The result also provides the term. It returns nil if leadership is lost first, or the replica fails.
// The end of leading only stops the retries: a barrier in flight must not outlast its leadership.
func (r *Replica) establish(ctx, leading context.Context) *Leadership {
	heard := r.trans.LastSteadyArrival()
	if !heard.After(r.lastLed) {
		heard = time.Time{}
	}
	node := &fsmpb.NodeAddress{Id: r.cfg.NodeID, RpcAddress: r.cfg.RPCAddress, HttpAddress: r.cfg.HTTPAddress}
	entry, err := fsm.EncodeBatch(0, []*fsmpb.Command{{Kind: &fsmpb.Command_Establish{
		Establish: &fsmpb.Establish{ClusterId: r.dir.Identity().ClusterID, Node: node, TrustDomain: r.cfg.TrustDomain},
	}}})
	if err != nil {
		r.fail.stop(fmt.Errorf("establish leadership: %w", err))
		return nil
	}
	for start := time.Now(); ; {
		index, results, err := r.submit(ctx, entry)
		if err == nil && len(results) == 1 {
			term := results[0].Term
			return &Leadership{Term: term, Index: index, Continued: term == r.lastTerm, PreviousHeard: heard, start: time.Now()}
		}
		if errors.Is(err, raft.ErrLeadershipTransferInProgress) && time.Since(start) > transferChecks*r.cfg.Election {
			r.fail.stop(errStuck)
			return nil
		}
		r.cfg.Logger.Warn("leadership not established", "node", r.cfg.NodeID, "error", err)
		if errors.Is(err, raft.ErrNotLeader) || errors.Is(err, raft.ErrLeadershipLost) || retry.Sleep(leading, establishRetry) != nil {
			return nil
		}
	}
}

// submitBatch submits and measures the proposer's entry. It ignores the callers' contexts.
func (r *Replica) submitBatch(entry []byte) ([]fsm.Result, error) {
	start := time.Now()
	_, results, err := r.submit(context.Background(), entry)
	elapsed := time.Since(start)
	if err == nil {
		r.metrics.apply.Observe(elapsed.Seconds())
		r.metrics.batch.Observe(float64(len(results)))
	}
	if elapsed > r.cfg.Election {
		r.cfg.Logger.Warn("slow log entry", "elapsed", elapsed, "bytes", len(entry))
	}
	return results, err
}
