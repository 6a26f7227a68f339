package cluster

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/cluster/internal/logstore"
	"github.com/concordat-tx/concordat/cluster/internal/transport"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/internal/retry"
)

// Replica is one node's copy of the replicated log and state machine. It is safe for concurrent use.
type Replica struct {
	cfg      Config
	self     string // member id
	timeline string
	fail     *failure
	dir      *datadir.Dir
	store    *logstore.Store
	logs     *raft.LogCache
	snaps    *snapshotStore
	trans    *transport.Transport
	machine  *machine
	// raft is nil until Raft has started. Handshakes can run before that.
	raft      atomic.Pointer[raft.Raft]
	proposer  *proposer
	verifying chan struct{} // held by VerifyLeader for a round
	verified  time.Time     // start of the last successful round; guarded by verifying
	restores  uint64        // snapshots restored by Open itself
	openedAt  uint64        // last index of the log or snapshot before Raft started

	lost       chan string     // peers whose last connection has closed; if it is full, the heartbeat timeout detects a loss
	alive      context.Context // ends when Close starts, or with the first failure
	beginClose context.CancelFunc
	stopped    chan struct{} // closed after Raft's shutdown; no future completes later
	tasks      sync.WaitGroup

	leading  atomic.Pointer[Leadership] // nil unless this node has a leadership
	changes  <-chan bool                // Raft's leadership changes; holds only the latest
	lastTerm uint64                     // of the previous leadership
	lastLed  time.Time                  // when it ended

	leaderChanged chan struct{} // see LeaderChanged
	beganLeading  chan struct{} // wakes negotiateVersion
	transferring  sync.Mutex    // held by TransferLeadershipTo

	health   *health
	reachAPI func(memberID string) error // see WatchHealth
	gaveWay  chan struct{}               // tells RunLeadership that this node has given way
	vacated  chan lostLeader             // the leader has given way

	changing    chan struct{} // held for one membership change
	removed     atomic.Bool
	revocations chan struct{} // holds at most one request to snapshotRevocations

	wait waitState

	closeOnce sync.Once
	closeErr  error

	accepted sync.Map // ids of the members that have accepted this process, and have therefore stored its start
	metrics  *metrics
}

// Propose replicates and applies a command and returns its result. If the state machine rejects the command, the
// Result has a Rejection and the error is nil. After an error, the command may still be applied, unless
// NotApplied says otherwise. Outside a leadership (see RunLeadership), the error is ErrNotLeading.
//
// Canceling ctx ends the wait but does not withdraw the command.
func (r *Replica) Propose(ctx context.Context, cmd *fsmpb.Command) (fsm.Result, error) {
	return r.proposer.propose(ctx, cmd)
}

// ProposeThen is the asynchronous form of Propose. It calls done exactly once, in log order, possibly before it
// returns; done must not block. cmd waits up to delay for other commands, to share their entry.
func (r *Replica) ProposeThen(cmd *fsmpb.Command, delay time.Duration, done func(fsm.Result, error)) {
	r.proposer.enqueue(cmd, delay, done)
}

// StateHash returns the applied index and a hash of the state, which is equal on all replicas at that index. It
// reads the whole state without holding the lock.
func (r *Replica) StateHash() (index uint64, hash string) {
	var s *fsm.Snapshot
	r.View(func(m *fsm.Machine) { s = m.Snapshot() })
	return s.Hash()
}

// submit passes one entry to Raft and waits for its index and the machine's results.
func (r *Replica) submit(ctx context.Context, entry []byte) (index uint64, results []fsm.Result, err error) {
	r.health.commits.Begin()
	defer r.health.commits.End() // unless the machine has seen the commit

	var future raft.ApplyFuture // written by await's goroutine, so it is read only after that has returned
	err = r.await(ctx, func() error {
		future = r.raft.Load().Apply(entry, 0)
		return future.Error()
	})
	if err != nil {
		return 0, nil, err
	}

	// If the machine has stopped in this entry, await may have seen the future before the failure.
	results, applied := future.Response().([]fsm.Result)
	if !applied {
		return 0, nil, ErrAbandoned
	}
	return future.Index(), results, nil
}

// await waits for a Raft future until ctx is done or the replica stops. Futures have no deadline (raft#498), and
// Raft abandons some at shutdown. The goroutine that waits for such a future leaks, but holds no resources.
func (r *Replica) await(ctx context.Context, wait func() error) error {
	done := make(chan error, 1)
	go func() { done <- wait() }()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	case <-r.fail.dead.Done():
	case <-r.stopped:
	}
	return ErrAbandoned
}

// sleep waits for d and returns true, or returns false as soon as the replica stops.
func (r *Replica) sleep(d time.Duration) bool { return retry.Sleep(r.alive, d) == nil }

// consume calls f with each value from c until ctx is done.
func consume[T any](ctx context.Context, c <-chan T, f func(T)) {
	for {
		select {
		case v := <-c:
			f(v)
		case <-ctx.Done():
			return
		}
	}
}

// trySend sends v unless c is full.
func trySend[T any](c chan<- T, v T) {
	select {
	case c <- v:
	default:
	}
}

// Kill simulates a crash. As after a failed write, the replica calls Config.Fatal and can then only be closed.
func (r *Replica) Kill(err error) { r.fail.report(err) }

// Close rejects queued commands, waits for the entry in flight until ctx is done, and then closes Raft, its
// connections and its files. Stop RunLeadership first. Durability does not depend on Close.
func (r *Replica) Close(ctx context.Context) error {
	r.closeOnce.Do(func() { r.closeErr = r.close(ctx) })
	return r.closeErr
}

// close closes everything that is open, even if Open has failed partway.
func (r *Replica) close(ctx context.Context) error {
	r.beginClose()
	r.proposer.close()
	select {
	case <-r.proposer.whenIdle():
	case <-r.fail.dead.Done(): // a failed replica never completes its entries
	case <-ctx.Done():
		r.cfg.Logger.Warn("closing with an entry in flight", "error", ctx.Err())
	}
	var errs []error
	switch running := r.raft.Load(); {
	case running != nil:
		errs = append(errs, r.shutdown(ctx, running))
	case r.trans != nil:
		errs = append(errs, r.trans.Close())
	}
	close(r.stopped)
	r.proposer.task.Wait()
	r.tasks.Wait()
	if r.store != nil {
		errs = append(errs, r.store.Close())
	}
	errs = append(errs, r.dir.Close())
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("close replica: %w", err)
	}
	return nil
}

// shutdown stops Raft and closes its connections, after which Raft's goroutines can block only on the disk. It
// waits for them even if ctx is done, because a write to a closed file would be fatal. If the disk hangs, the
// watchdog fails the replica, and from then on ctx limits the wait.
func (r *Replica) shutdown(ctx context.Context, running *raft.Raft) error {
	future := running.Shutdown()
	err := r.trans.Close()
	done := make(chan error, 1)
	go func() { done <- future.Error() }()
	select {
	case shutdownErr := <-done:
		return errors.Join(err, shutdownErr)
	case <-r.fail.dead.Done():
	}
	select {
	case shutdownErr := <-done:
		return errors.Join(err, shutdownErr)
	case <-ctx.Done():
		return errors.Join(err, fmt.Errorf("raft did not shut down in time: %w", ctx.Err()))
	}
}
