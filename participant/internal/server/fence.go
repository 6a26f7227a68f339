package server

import (
	"context"
	"fmt"
	"math"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const maxClusterIDBytes = 64

// fence caches the Binding and rejects requests that contradict it (P14). Reads are lock-free.
type fence struct {
	cfg      Config
	identity resource.Identity // as read by Open
	// binding is never nil. It is replaced only after the resource manager has stored the new value, so it is never
	// ahead of the durable one.
	binding atomic.Pointer[resource.Binding]
	// floor is the highest floor received, possibly above the durable one. Losing it in a restart is safe: the
	// next request carries it again, and Forget stores the floor atomically with the deletions.
	//
	// Invariant: floor and finishedBelow never decrease; see storeMax.
	floor atomic.Pointer[rpc.Attempt]
	// finishedBelow is the highest FinishedBelow received (P8), or zero. It stays valid under later leaders.
	finishedBelow atomic.Pointer[rpc.Attempt]
	epoch         epochFence
	// writing is a cancellable mutex for writers of the binding.
	writing *semaphore.Weighted
	// startBind starts the write of a binding, and calls done with its result.
	startBind func(b resource.Binding, done func(error))
}

func newFence(cfg Config, id resource.Identity, startBind func(resource.Binding, func(error))) *fence {
	f := &fence{cfg: cfg, identity: id, writing: semaphore.NewWeighted(1), startBind: startBind}
	f.binding.Store(&id.Binding)
	f.floor.Store(&id.Binding.Floor)
	f.finishedBelow.Store(&rpc.Attempt{})
	f.epoch.db, _ = cfg.ResourceManager.(sqldb.FailoverDatabase)
	f.epoch.changing = semaphore.NewWeighted(1)
	return f
}

// verify checks a request's fence and makes a newer term or generation durable. See admit for prepare.
func (f *fence) verify(ctx context.Context, p *pb.Fence, prepare bool) error {
	if err := checkFence(f.cfg.Name, f.identity.Incarnation, p); err != nil {
		return err
	}
	floor := rpc.AttemptFrom(p.GetFloor())
	finishedBelow := rpc.AttemptFrom(p.GetFinishedBelow())
	if floor.Less(finishedBelow) { // protocol violation: attempts at or above the floor may still be prepared
		finishedBelow = floor
	}
	latest := rpc.Attempt{Generation: p.GetGeneration(), Term: p.GetTerm(), Sequence: math.MaxUint64}
	for {
		b := f.binding.Load()
		newer, err := admit(*b, p, prepare)
		switch {
		case err != nil:
			return err
		case latest.Less(floor):
			return rpc.FieldErrorf("fence.floor", "an attempt of the fence's term or an earlier one", "%s", floor)
		case !newer:
			if err := f.epoch.follow(ctx, p); err != nil { // before finishedBelow, which needs the watermark
				return err
			}
			storeMax(&f.floor, floor)
			storeMax(&f.finishedBelow, finishedBelow)
			return nil
		}
		if err := f.bind(ctx, b, p); err != nil {
			return err
		}
	}
}

// checkFence checks that p is well-formed and addressed to the given participant name and incarnation.
func checkFence(name, incarnation string, p *pb.Fence) error {
	switch {
	case p.GetClusterId() == "" || len(p.GetClusterId()) > maxClusterIDBytes:
		return rpc.FieldErrorf("fence.cluster_id", fmt.Sprintf("1 to %d bytes", maxClusterIDBytes), "%d bytes", len(p.GetClusterId()))
	case p.GetTerm() == 0:
		return rpc.FieldErrorf("fence.term", "1 or more", "0")
	case p.GetEpoch() > fsm.MaxEpoch:
		return rpc.FieldErrorf("fence.epoch", fmt.Sprint("at most ", fsm.MaxEpoch), "%d", p.GetEpoch())
	case len(p.GetInstance()) > fsm.MaxInstanceBytes:
		return rpc.FieldErrorf("fence.instance", fmt.Sprintf("at most %d bytes", fsm.MaxInstanceBytes), "%d bytes", len(p.GetInstance()))
	case p.GetParticipant() != name:
		return rpc.Errorf(rpc.ReasonWrongParticipant,
			"the message is for participant %q, this is %q: fix the endpoint in the registry", p.GetParticipant(), name)
	case p.GetIncarnation() != "" && p.GetIncarnation() != incarnation:
		return rpc.Errorf(rpc.ReasonWrongIncarnation,
			"the cluster expects incarnation %s of %s, but the data have incarnation %s (restored or recreated): an operator must accept them",
			p.GetIncarnation(), name, incarnation)
	}
	return nil
}

// parseRef validates a request's branch reference against its fence.
func (s *Server) parseRef(f *pb.Fence, b *pb.BranchRef) (resource.Ref, error) {
	if err := fsm.CheckID("branch.id", b.GetId()); err != nil {
		return resource.Ref{}, err
	}
	if b.GetParticipant() != s.cfg.Name {
		return resource.Ref{}, rpc.Errorf(rpc.ReasonWrongParticipant,
			"the branch is for participant %q, this is %q", b.GetParticipant(), s.cfg.Name)
	}
	attempt := rpc.AttemptFrom(b.GetAttempt())
	switch {
	case attempt.Term == 0 || attempt.Sequence == 0:
		return resource.Ref{}, rpc.FieldErrorf("branch.attempt", "a term and a sequence of at least 1", "%s", attempt)
	case attempt.Generation > f.GetGeneration(),
		attempt.Generation == f.GetGeneration() && attempt.Term > f.GetTerm():
		return resource.Ref{}, rpc.FieldErrorf("branch.attempt",
			fmt.Sprintf("an attempt not newer than the message's term %d.%d", f.GetGeneration(), f.GetTerm()), "%s", attempt)
	}
	digest, ok := fsm.DigestFrom(b.GetDigest())
	if !ok {
		return resource.Ref{}, rpc.FieldErrorf("branch.digest", fmt.Sprintf("%d bytes", fsm.DigestBytes), "%d bytes", len(b.GetDigest()))
	}
	return resource.Ref{ID: b.GetId(), Attempt: attempt, Digest: digest}, nil
}

// admit checks a fence that passed checkFence against b (P14). An old term is rejected only if prepare is set.
// If newer is true, the caller must store the fence durably before it acts on the request.
func admit(b resource.Binding, p *pb.Fence, prepare bool) (newer bool, err error) {
	switch {
	case b.ClusterID == "":
		return true, nil
	case b.ClusterID != p.GetClusterId():
		return false, rpc.Errorf(rpc.ReasonWrongCluster,
			"the data of %s belong to cluster %s, the message is from cluster %s", p.GetParticipant(), b.ClusterID, p.GetClusterId())
	case p.GetGeneration() < b.Generation:
		return false, rpc.Errorf(rpc.ReasonWrongGeneration,
			"generation %d of the cluster is stale: this participant has seen generation %d", p.GetGeneration(), b.Generation)
	case p.GetGeneration() == b.Generation && p.GetTerm() < b.Term && prepare:
		return false, rpc.Errorf(rpc.ReasonStaleTerm,
			"term %d is stale: this participant has seen term %d", p.GetTerm(), b.Term)
	}
	return p.GetGeneration() > b.Generation || p.GetTerm() > b.Term, nil
}

// bind stores the cluster, generation and term of p, which is newer than old. It does nothing if the binding has
// changed since old was read.
//
// The write continues after ctx ends, and the next request waits for it. A probe's timeout is too short for a slow
// database, and each write that it cancelled would cost a connection.
func (f *fence) bind(ctx context.Context, old *resource.Binding, p *pb.Fence) error {
	if isPlausible(old, p) { // an earlier write may be waiting for a former instance, until follow ends that
		if err := f.epoch.follow(ctx, p); err != nil {
			return err
		}
	}
	if err := f.writing.Acquire(ctx, 1); err != nil {
		return err
	}
	if f.binding.Load() != old {
		f.writing.Release(1)
		return nil
	}

	err := f.cfg.confirmFence(ctx, old, p)
	if err == nil {
		err = f.epoch.follow(ctx, p) // the write must not go to a copy or a former primary
	}
	if err != nil {
		f.writing.Release(1)
		return err
	}

	floor := resource.Newer(*f.floor.Load(), rpc.AttemptFrom(p.GetFloor()))
	next := resource.Binding{ClusterID: p.GetClusterId(), Generation: p.GetGeneration(), Term: p.GetTerm(), Floor: floor}
	written := make(chan error, 1)
	f.startBind(next, func(err error) {
		if err == nil {
			f.binding.Store(&next)
			storeMax(&f.floor, next.Floor)
		}
		f.writing.Release(1)
		written <- err
	})

	select {
	case err = <-written:
	case <-ctx.Done():
		err = ctx.Err()
	}
	if err != nil {
		return rpc.Errorf(rpc.ReasonOutcomeUnknown, "cannot make term %d durable, try again: %w", next.Term, err)
	}
	return nil
}

// bindInBackground implements fence.startBind.
func (s *Server) bindInBackground(b resource.Binding, done func(error)) {
	write := func(ctx context.Context) (err error) {
		defer s.recoverPanic("Bind", resource.Ref{}, &err)
		ctx, finished := s.timeouts.bind.Start(ctx, cleanupTimeout)
		defer finished()
		return s.rm.Bind(ctx, b)
	}
	if !s.spawn(func(ctx context.Context) { done(write(ctx)) }) {
		done(context.Canceled)
	}
}

const (
	// maxTermStep is how far a fence may raise the term without confirmation, so that a failover needs no extra
	// round trip. If such a term is false, the leader recovers by starting a new generation.
	maxTermStep    = 100
	confirmTimeout = 2 * time.Second
)

// isPlausible reports whether the newer fence p needs no confirmation after b.
func isPlausible(b *resource.Binding, p *pb.Fence) bool {
	return p.GetClusterId() == b.ClusterID && p.GetGeneration() == b.Generation && p.GetTerm()-b.Term <= maxTermStep
}

// confirmFence returns NOT_READY unless the newer fence p is plausible after b, or one of the participant's own nodes
// confirms it (P14). A stored fence never decreases, so a false one would lock the real cluster out.
func (c Config) confirmFence(ctx context.Context, b *resource.Binding, p *pb.Fence) error {
	if isPlausible(b, p) || c.Guard == nil || !c.Guard.Enforces() {
		return nil
	}
	nodes := c.Cluster.Nodes()
	confirms := func(st *pb.StatusResponse) bool {
		return st.GetClusterId() == p.GetClusterId() && st.GetGeneration() == p.GetGeneration() && st.GetTerm() >= p.GetTerm()
	}
	if askAll(ctx, nodes, confirmTimeout, c.Cluster.(*client.Client).Status, confirms) != nil {
		return rpc.Errorf(rpc.ReasonNotReady, "participant %s asked its nodes %v, and none confirmed cluster %s, generation %d and term %d: check its --nodes",
			c.Name, nodes, p.GetClusterId(), p.GetGeneration(), p.GetTerm())
	}
	return nil
}

// forget drops refs and stores floor in the same write.
func (f *fence) forget(ctx context.Context, floor rpc.Attempt, refs []resource.Ref) error {
	if err := f.writing.Acquire(ctx, 1); err != nil {
		return err
	}
	defer f.writing.Release(1)
	next := *f.binding.Load()
	next.Floor = resource.Newer(next.Floor, floor)
	// Raise the floor first, so that no Prepare below it is admitted during the write.
	storeMax(&f.floor, next.Floor)
	if err := f.cfg.ResourceManager.Forget(ctx, next.Floor, refs); err != nil {
		return err
	}
	f.binding.Store(&next)
	return nil
}

// StoreFloor makes the highest floor that the Server has received durable. A leader compares that floor with its log to
// detect that the nodes were restored from older copies (P14). A separate process remembers it across such a restore,
// but an agent inside a node loses its memory together with the node.
//
// It writes nothing to an idle database. The floor rises with the transactions of all participants, but any transaction
// that such a copy lacks has made its own databases busy, so their agents store the floor.
func (s *Server) StoreFloor(ctx context.Context) error {
	floor := *s.fence.floor.Load()
	if _, idle := s.activity.idle(); idle || !s.fence.binding.Load().Floor.Less(floor) {
		return nil
	}

	ctx, done := s.timeouts.floor.Start(ctx, cleanupTimeout)
	defer done()
	return s.fence.forget(ctx, floor, nil)
}

// storeMax stores a if it is above the attempt in p.
func storeMax(p *atomic.Pointer[rpc.Attempt], a rpc.Attempt) {
	for old := p.Load(); old.Less(a); old = p.Load() {
		p.CompareAndSwap(old, new(a)) // a copy, so that the common path does not allocate
	}
}

// mayBeForgotten reports whether ref is below the durable floor. It rereads the floor, which another process
// may have raised, and returns false if that fails.
func (f *fence) mayBeForgotten(ctx context.Context, ref resource.Ref) bool {
	id, err := f.cfg.ResourceManager.Identity(ctx)
	return err == nil && ref.Attempt.Less(id.Binding.Floor)
}
