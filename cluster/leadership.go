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

// errLeadershipEnded means that leadership changed before the barrier was applied.
var errLeadershipEnded = errors.New("leadership ended")

// RunLeadership calls lead for each leadership of this node, until ctx is done or the replica stops, and returns
// the cause. After each election it applies the barrier, enables proposals and calls lead. When leadership ends,
// it cancels lead's context, rejects queued commands, and waits for lead and for the entry in flight, so
// leaderships never overlap. lead must not return before its context is done. Concurrent calls fail.
func (r *Replica) RunLeadership(ctx context.Context, lead func(ctx context.Context, l Leadership)) (err error) {
	if !r.running.TryLock() {
		return errors.New("RunLeadership is already running")
	}
	defer r.running.Unlock()
	for err == nil || errors.Is(err, errLeadershipEnded) {
		if r.elected {
			err = r.leadOnce(ctx, lead)
		} else {
			err = r.nextChange(ctx)
		}
	}
	return err
}

// nextChange waits for Raft's next leadership change and stores it in r.elected.
func (r *Replica) nextChange(ctx context.Context) error {
	select {
	case r.elected = <-r.changes:
		return nil
	default:
	}
	select {
	case r.elected = <-r.changes:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("leadership: %w", ctx.Err())
	case <-r.alive.Done():
		return cmp.Or(r.fail.error(), ErrClosed)
	}
}

// leadOnce leads until Raft reports the next change: false is a loss, true is a loss followed by a reelection.
func (r *Replica) leadOnce(ctx context.Context, lead func(context.Context, Leadership)) error {
	heard := r.trans.LastSteadyArrival()
	l, err := r.establish(ctx)
	if err != nil {
		return err
	}
	if heard.After(r.lastLed) {
		l.PreviousHeard = heard
	}
	l.Continued, l.start, r.lastTerm = l.Term == r.lastTerm, time.Now(), l.Term
	r.leading.Store(&l)
	r.proposer.enable(l.Term)
	r.cfg.Logger.Info("leading", "node", r.cfg.NodeID, "term", l.Term, "index", l.Index, "continued", l.Continued)

	leading, cancel := context.WithCancel(ctx)
	var task sync.WaitGroup
	task.Go(func() { lead(leading, l) })
	err = r.nextChange(ctx)
	cancel()
	r.lastLed = time.Now()
	r.leading.Store(nil)
	r.proposer.disable()
	task.Wait()
	// The entry completes, fails or is abandoned in bounded time, so this needs no deadline.
	idleErr := r.proposer.waitIdle(context.Background())
	r.cfg.Logger.Info("no longer leading", "node", r.cfg.NodeID, "term", l.Term)
	return errors.Join(err, idleErr)
}

// establish proposes the barrier and waits until it is applied, which implies that all earlier entries are
// applied. The result also provides the term.
func (r *Replica) establish(ctx context.Context) (Leadership, error) {
	node := &fsmpb.NodeAddress{Id: r.cfg.NodeID, RpcAddress: r.cfg.RPCAddress, HttpAddress: r.cfg.HTTPAddress}
	entry, err := fsm.EncodeBatch(0, []*fsmpb.Command{{Kind: &fsmpb.Command_Establish{
		Establish: &fsmpb.Establish{ClusterId: r.dir.Identity().ClusterID, Node: node, TrustDomain: r.cfg.TrustDomain},
	}}})
	if err != nil {
		return Leadership{}, fmt.Errorf("establish leadership: %w", err)
	}
	for start := time.Now(); ; {
		results, err := r.submit(ctx, entry)
		if err == nil && len(results) == 1 {
			return Leadership{Term: results[0].Term, Index: results[0].Index}, nil
		}
		if errors.Is(err, raft.ErrLeadershipTransferInProgress) && time.Since(start) > transferChecks*r.cfg.Election {
			return Leadership{}, r.stopStuck()
		}
		if err := r.afterFailedBarrier(ctx, err); err != nil {
			return Leadership{}, err
		}
	}
}

// afterFailedBarrier waits and returns nil if the barrier should be retried.
func (r *Replica) afterFailedBarrier(ctx context.Context, cause error) error {
	lost := errors.Is(cause, raft.ErrNotLeader) || errors.Is(cause, raft.ErrLeadershipLost)
	r.cfg.Logger.Warn("leadership not established", "node", r.cfg.NodeID, "error", cause)
	wait := ctx
	if !lost {
		var cancel context.CancelFunc
		wait, cancel = context.WithTimeout(ctx, establishRetry)
		defer cancel()
	}
	switch err := r.nextChange(wait); {
	case err == nil:
		return errLeadershipEnded // r.elected shows whether the node was reelected
	case ctx.Err() == nil && errors.Is(err, context.DeadlineExceeded):
		return nil
	default:
		return err
	}
}

// submitBatch submits and measures the proposer's entry. It ignores the callers' contexts.
func (r *Replica) submitBatch(entry []byte) ([]fsm.Result, error) {
	start := time.Now()
	results, err := r.submit(context.Background(), entry)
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
