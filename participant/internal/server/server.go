package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/semaphore"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/alerting"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/receipt"
	"github.com/concordat-tx/concordat/rpc/retry"
)

// Server implements concordat.v1.Participant on top of a ResourceManager. It is safe for concurrent use: calls
// for one transaction id are serialised, and calls for different ids run concurrently.
type Server struct {
	pb.UnimplementedParticipantServer

	cfg     Config
	log     hclog.Logger
	rm      resource.Manager
	fence   *fence
	locks   KeyedMutex
	doubt   *inDoubtSet
	apps    applicationSet
	alerts  *alerts
	metrics *metrics
	settler settler
	offers  chan map[string]string // capacity 1; see offerNodes

	nextNode     atomic.Uint64 // see askLeader
	settledSince atomic.Int64  // branches settled since the last round of forgetLoop
	forgetNow    chan struct{} // capacity 1; starts a round early
	stop         context.CancelFunc
	loops        sync.WaitGroup
	closing      sync.Once
}

var _ pb.ParticipantServer = (*Server)(nil)

// Open loads the identity and the prepared branches from the resource manager and starts inquiring about them.
// It retries transient errors until ctx ends. The Server outlives ctx; stop it with Close.
func Open(ctx context.Context, cfg Config) (*Server, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	id, held, apps, err := cfg.load(ctx)
	for delays := retry.Backoff(20*time.Millisecond, 2*time.Second); IsTransient(err) && retry.Sleep(ctx, delays.NextBackOff()) == nil; {
		id, held, apps, err = cfg.load(ctx)
	}
	if err != nil {
		return nil, fmt.Errorf("participant %s: %w", cfg.Name, err)
	}
	cfg.Metrics = cmp.Or[prometheus.Registerer](cfg.Metrics, prometheus.NewRegistry())
	log := cmp.Or(cfg.Logger, hclog.NewNullLogger()).With("participant", cfg.Name)
	s := &Server{
		cfg: cfg, log: log, rm: cfg.ResourceManager,
		fence:     newFence(cfg, id),
		doubt:     newInDoubtSet(cfg.InquiryDelay),
		forgetNow: make(chan struct{}, 1),
		offers:    make(chan map[string]string, 1),
	}
	s.metrics = newMetrics(s)
	s.alerts = newAlerts(cfg.Name, log, s.metrics, s.doubt)
	if err := cfg.Metrics.Register(s.metrics.all); err != nil {
		return nil, fmt.Errorf("participant metrics: %w (Servers that share a registry need different names)", err)
	}
	lifetime, stop := context.WithCancel(context.Background())
	s.stop = stop
	s.settler = settler{server: s, lifetime: lifetime, active: map[resource.Ref]bool{},
		slots: semaphore.NewWeighted(maxSettling), workers: semaphore.NewWeighted(maxBatchWorkers)}
	now := time.Now()
	for _, h := range held {
		s.doubt.add(h.Ref, now, now)
	}
	s.apps.update(apps, now)
	if n := len(held) + len(apps); n > 0 {
		log.Info("prepared branches are in doubt, asking the cluster", "branches", n)
	}
	notifier := &alerting.Notifier{
		URL: cfg.AlertWebhook, Repeat: cfg.AlertRepeat, Alerts: s.alerts.list,
		ClusterID: func() string { return s.fence.binding.Load().ClusterID }, Posts: s.metrics.notifications, Logger: log,
	}
	s.loops.Go(func() { notifier.Run(lifetime) })
	s.loops.Go(func() { s.alerts.watchCredentials(lifetime, cfg.Credentials) })
	s.loops.Go(func() { s.inquireLoop(lifetime) })
	if db, ok := s.rm.(sqldb.Database); ok {
		s.loops.Go(func() { s.watchInstance(lifetime, db) })
	}
	if db, ok := s.rm.(sqldb.ApplicationDatabase); ok {
		s.loops.Go(func() { s.orphanLoop(lifetime, db) })
		s.loops.Go(func() { s.markerLoop(lifetime, db) })
	}
	if db, ok := s.rm.(sqldb.SessionEnder); ok {
		s.loops.Go(func() { s.expiryLoop(lifetime, db) })
	}
	s.loops.Go(func() { s.followOffers(lifetime) })
	if cfg.Guard != nil {
		s.loops.Go(func() { cfg.Guard.Follow(lifetime) })
	}
	s.loops.Go(func() { s.forgetLoop(lifetime) })
	return s, nil
}

// load reads the identity and the prepared branches of the resource manager.
func (c Config) load(ctx context.Context) (id resource.Identity, held []resource.PreparedBranch, apps []receipt.Branch, err error) {
	if id, err = c.ResourceManager.Identity(ctx); err != nil {
		return id, nil, nil, fmt.Errorf("read the identity of its data: %w", err)
	}
	if id.Incarnation == "" {
		return id, nil, nil, errors.New("the resource manager returned no incarnation from Identity: it must create one with its data")
	}
	held, err = c.ResourceManager.Held(ctx)
	if db, ok := c.ResourceManager.(sqldb.ApplicationDatabase); ok && err == nil {
		apps, err = db.PreparedApplications(ctx)
	}
	if err != nil {
		return id, nil, nil, fmt.Errorf("list its prepared branches: %w", err)
	}
	return id, held, apps, nil
}

// Close stops the background work and waits for it. Call it after stopping the gRPC server and before closing
// the resource manager.
func (s *Server) Close() {
	s.closing.Do(func() {
		s.stop()
		s.loops.Wait()
		s.settler.close()
		s.cfg.Metrics.Unregister(s.metrics.all)
	})
}

// Prepare executes a branch and returns its vote (P5). An error is not a vote.
func (s *Server) Prepare(ctx context.Context, req *pb.PrepareRequest) (*pb.PrepareResponse, error) {
	start := time.Now()
	work, err := s.parseWork(req)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, budget(ctx, req.GetBudgetMs()))
	defer cancel()
	if err := s.fence.verify(ctx, req.GetFence(), true); err != nil {
		return nil, err
	}
	unlock, err := s.locks.lock(ctx, work.Ref, cancel)
	if err != nil {
		return nil, fmt.Errorf("waiting for another request of transaction %s: %w", work.ID, err)
	}
	defer unlock()
	if err := context.Cause(ctx); err != nil {
		return nil, fmt.Errorf("transaction %s is already decided: %w", work.ID, err)
	}
	if floor := *s.fence.floor.Load(); work.Attempt.Less(floor) { // no leader waits for this vote (P8)
		return nil, rpc.Errorf(rpc.ReasonBelowFloor,
			"attempt %s of %s is below the floor %s: it is decided or can never begin", work.Attempt, work.ID, floor)
	}
	vote, err := s.vote(ctx, work)
	if err != nil {
		return nil, err
	}
	s.metrics.observeVote(vote, start)
	resp := &pb.PrepareResponse{
		Branch: work.Proto(s.cfg.Name), Vote: vote.Kind, Result: vote.Result, Incarnation: s.fence.identity.Incarnation, BlockedBy: vote.BlockedBy,
	}
	if vote.Kind == pb.Vote_VOTE_ABORTED {
		resp.Reason = &pb.Reason{Code: vote.Code, Participant: s.cfg.Name, Message: fsm.Truncate(vote.Message, fsm.MaxReasonBytes)}
	}
	return resp, nil
}

// Commit commits a prepared branch and acknowledges it once that is durable.
func (s *Server) Commit(ctx context.Context, req *pb.CommitRequest) (*pb.SettleResponse, error) {
	return s.settleRequest(ctx, req.GetFence(), req.GetBranch(), commit)
}

// Rollback undoes a branch, or makes sure that it can never be prepared.
func (s *Server) Rollback(ctx context.Context, req *pb.RollbackRequest) (*pb.SettleResponse, error) {
	return s.settleRequest(ctx, req.GetFence(), req.GetBranch(), rollback)
}

func (s *Server) settleRequest(ctx context.Context, f *pb.Fence, b *pb.BranchRef, d decision) (*pb.SettleResponse, error) {
	ref, err := s.parseRef(f, b)
	if err != nil {
		return nil, err
	}
	if err := s.fence.verify(ctx, f, false); err != nil {
		return nil, err
	}
	st, err := s.applyDecision(ctx, ref, d)
	if err != nil {
		return nil, err
	}
	return &pb.SettleResponse{Branch: ref.Proto(s.cfg.Name), Settled: st.Settled, Message: fsm.Truncate(st.Message, fsm.MaxReasonBytes)}, nil
}

// applyDecision applies a leader's decision, whose fence is verified. After a failure, the settler keeps trying.
func (s *Server) applyDecision(ctx context.Context, ref resource.Ref, d decision) (st resource.Settlement, err error) {
	start := time.Now()
	// The leader repeats more calls at once than a slow database finishes within their timeout. Each would be cancelled
	// halfway, with its connection, and take time from the settler. So they share the settler's slots.
	if s.settler.isSettling(ref) {
		if !s.settler.slots.TryAcquire(1) {
			return st, rpc.Errorf(rpc.ReasonOutcomeUnknown, "the %s will be retried: the participant is busy with %d other retries", d, maxSettling)
		}
		defer s.settler.slots.Release(1)
	}
	if st, err = s.settle(ctx, ref, d); err != nil {
		if rpc.ReasonOf(err) != rpc.ReasonOtherHeld {
			s.settler.enqueue(ref, d, firstSettleDelay)
		}
		return st, err
	}
	s.metrics.settling.Observe(time.Since(start).Seconds())
	return st, nil
}

// Describe returns the participant's identity and state. It checks no fence, because a node calls it before the
// participant is registered.
func (s *Server) Describe(ctx context.Context, req *pb.DescribeRequest) (*pb.DescribeResponse, error) {
	s.offerNodes(ctx, req.GetNodes())
	b := s.fence.binding.Load()
	prepared, oldest := s.oldest()
	var now, bound string
	if db, ok := s.rm.(sqldb.Database); ok {
		now, bound = db.Instance()
	}
	return &pb.DescribeResponse{
		Instance: now, BoundInstance: bound,
		Name: s.cfg.Name, Kind: s.fence.identity.Kind, Incarnation: s.fence.identity.Incarnation,
		ClusterId: b.ClusterID, Generation: b.Generation, Term: b.Term, Floor: rpc.AttemptProto(*s.fence.floor.Load()),
		Prepared: uint32(prepared), OldestPreparedSeconds: oldest.Seconds(), Alerts: s.alerts.list(), Orphans: s.apps.orphans(time.Now()),
	}, nil
}

// ListPrepared returns one page of the prepared branches. It does not call the resource manager, so a branch that
// another process has just prepared or settled may be missing or still listed for a few seconds.
func (s *Server) ListPrepared(_ context.Context, req *pb.ListPreparedRequest) (*pb.ListPreparedResponse, error) {
	if req.GetParticipant() != s.cfg.Name {
		return nil, rpc.Errorf(rpc.ReasonWrongParticipant, "the request is for participant %.64q, this is %q", req.GetParticipant(), s.cfg.Name)
	}
	var list []*pb.PreparedBranch
	for _, b := range s.doubt.list(req.GetId(), req.GetAfter()) {
		list = append(list, &pb.PreparedBranch{Branch: b.ref.Proto(s.cfg.Name), AgeSeconds: time.Since(b.since).Seconds()})
	}
	for _, b := range s.apps.list() {
		if b.ID > req.GetAfter() && b.ID == cmp.Or(req.GetId(), b.ID) {
			list = append(list, &pb.PreparedBranch{
				Branch: &pb.BranchRef{Id: b.ID, Participant: s.cfg.Name}, Application: b.Name, AgeSeconds: time.Since(b.since).Seconds(), NeedsOperator: b.lost,
			})
		}
	}
	slices.SortFunc(list, func(a, b *pb.PreparedBranch) int {
		return cmp.Or(cmp.Compare(a.Branch.Id, b.Branch.Id), cmp.Compare(a.Application, b.Application))
	})
	n := min(len(list), rpc.MaxPreparedPage)
	if n < len(list) {
		// The next page starts after an id, so this one ends before the id that it would split, unless that fills it.
		n = cmp.Or(slices.IndexFunc(list, func(b *pb.PreparedBranch) bool { return b.Branch.Id == list[n].Branch.Id }), n)
	}
	return &pb.ListPreparedResponse{Branches: list[:n], More: n < len(list) && list[len(list)-1].Branch.Id != list[n-1].Branch.Id}, nil
}

// oldest returns the number of prepared branches of both kinds, and the age of the oldest.
func (s *Server) oldest() (n int, age time.Duration) {
	n, age = s.doubt.oldest()
	for _, b := range s.apps.list() {
		n, age = n+1, max(age, time.Since(b.since))
	}
	return n, age
}

// budget returns how long a Prepare may take. If ms is 0, the call's own deadline applies;
// without a deadline it is 1 ms.
func budget(ctx context.Context, ms uint32) time.Duration {
	if ms > 0 {
		return min(time.Duration(ms)*time.Millisecond, fsm.MaxTimeout)
	}
	if _, bounded := ctx.Deadline(); bounded {
		return fsm.MaxTimeout
	}
	return time.Millisecond
}
