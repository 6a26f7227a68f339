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

	"github.com/concordat-tx/concordat/internal/alerting"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Server implements concordat.v1.Participant on top of a ResourceManager. It is safe for concurrent use: calls
// for one transaction id are serialised, and calls for different ids run concurrently.
type Server struct {
	pb.UnimplementedParticipantServer

	cfg     Config
	log     hclog.Logger
	rm      resource.Manager
	db      sqldb.Database // rm, or nil if it is no Database
	fence   *fence
	locks   KeyedMutex
	doubt   *inDoubtSet
	apps    applicationSet
	alerts  *alerts
	metrics *metrics

	activity  *activity // nil unless rm is an ApplicationDatabase
	reach     reachability
	outageLog OutageLog // of the pings
	timeouts  timeouts

	offer        atomic.Pointer[map[string]string] // the node addresses in a leader's latest probe, until followOffers takes them
	standbyUntil atomic.Pointer[time.Time]         // see standsBy
	nextNode     atomic.Uint64                     // see askLeader
	settledSince atomic.Int64                      // branches settled since the last round of forgetLoop
	forgetNow    chan struct{}                     // capacity 1; starts a round early
	rescanNow    chan struct{}                     // capacity 1; see rescanSoon
	retrySlots   *semaphore.Weighted               // see maxSettling
	batchSlots   *semaphore.Weighted               // see maxBatchWorkers

	lifetime context.Context
	stop     context.CancelFunc // ends lifetime
	tasks    sync.WaitGroup
	closing  sync.Once

	mu       sync.Mutex            // guards settling, and keeps tasks from starting after stop
	settling map[resource.Ref]bool // see settleLater
}

// timeouts are the limits of the background calls to the resource manager. Each grows when it expires
// (docs/design/slow-databases.md).
type timeouts struct {
	ping, orphans, markers, rescan, stamp, presumed, forget, floor, bind retry.Timeout
	identity, settle, settleOrphans                                      retry.Timeout
}

// Open loads the identity and the prepared branches from the resource manager and starts inquiring about them.
// It retries transient errors until ctx ends. The Server outlives ctx; stop it with Close.
func Open(ctx context.Context, cfg Config) (*Server, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg.Metrics = cmp.Or[prometheus.Registerer](cfg.Metrics, prometheus.NewRegistry())
	log := cmp.Or(cfg.Logger, hclog.NewNullLogger()).With("participant", cfg.Name)
	s := &Server{
		cfg: cfg, log: log, rm: cfg.ResourceManager,
		doubt:      &inDoubtSet{branches: map[string]*inDoubtBranch{}},
		forgetNow:  make(chan struct{}, 1),
		rescanNow:  make(chan struct{}, 1),
		reach:      reachability{results: make(chan Ping, 1)},
		outageLog:  OutageLog{Logger: log, Failure: "cannot reach the database; retrying", Recovered: "the database answers again"},
		retrySlots: semaphore.NewWeighted(maxSettling),
		batchSlots: semaphore.NewWeighted(maxBatchWorkers),
		settling:   map[resource.Ref]bool{},
	}
	err := s.load(ctx)
	for delays := retry.Backoff(20*time.Millisecond, 2*time.Second); IsTransient(err) && retry.Sleep(ctx, delays.NextBackOff()) == nil; {
		err = s.load(ctx)
	}
	if err != nil {
		return nil, fmt.Errorf("participant %s: %w", cfg.Name, err)
	}
	s.metrics = newMetrics(s)
	s.alerts = newAlerts(cfg.Name, log, s.metrics, s.doubt)
	if err := cfg.Metrics.Register(s.metrics.all); err != nil {
		return nil, fmt.Errorf("participant metrics: %w (Servers that share a registry need different names)", err)
	}
	if n, _ := s.oldest(); n > 0 {
		log.Info("prepared branches are in doubt, asking the cluster", "branches", n)
	}
	notifier := &alerting.Notifier{
		URL: cfg.AlertWebhook, Transport: cfg.AlertTransport, Repeat: cfg.AlertRepeat, Alerts: s.alerts.list,
		ClusterID: func() string { return s.fence.binding.Load().ClusterID }, Posts: s.metrics.notifications, Logger: log,
	}
	s.lifetime, s.stop = context.WithCancel(context.Background())
	s.db, _ = s.rm.(sqldb.Database)
	if db, ok := s.rm.(sqldb.ApplicationDatabase); ok {
		s.activity = &activity{turns: make(chan struct{})}
		s.spawn(func(ctx context.Context) { s.pingLoop(ctx, db) })
		s.spawn(func(ctx context.Context) { s.orphanLoop(ctx, db) })
		s.spawn(func(ctx context.Context) { s.markerLoop(ctx, db) })
	}
	if db, ok := s.rm.(sqldb.SessionEnder); ok {
		s.spawn(func(ctx context.Context) { s.expiryLoop(ctx, db) })
	}
	if db, ok := s.rm.(sqldb.HoldEnder); ok {
		s.spawn(func(ctx context.Context) { s.lostHoldLoop(ctx, db) })
	}
	if db, ok := s.rm.(sqldb.BlockerFinder); ok {
		s.spawn(func(ctx context.Context) { s.blockerLoop(ctx, db) })
	}
	if cfg.Guard != nil {
		s.spawn(cfg.Guard.Follow)
	}
	s.spawn(func(ctx context.Context) { s.alerts.watchCredentials(ctx, cfg.Credentials) })
	s.spawn(notifier.Run)
	s.spawn(s.followOffers)
	s.spawn(s.inquireLoop)
	s.spawn(s.forgetLoop)
	return s, nil
}

// load reads the identity and the prepared branches of the resource manager.
func (s *Server) load(ctx context.Context) error {
	id, err := s.rm.Identity(ctx)
	if err != nil {
		return fmt.Errorf("read the identity of its data: %w", err)
	}
	if id.Incarnation == "" {
		return errors.New("the resource manager returned no incarnation from Identity: it must create one with its data")
	}
	var apps []receipt.Branch
	_, err = s.doubt.rescan(ctx, s.rm, 0)
	if db, ok := s.rm.(sqldb.ApplicationDatabase); ok && err == nil {
		apps, err = db.PreparedApplications(ctx)
	}
	if err != nil {
		return fmt.Errorf("list its prepared branches: %w", err)
	}
	s.apps.update(apps, time.Now())
	s.fence = newFence(s.cfg, id, s.bindInBackground)
	return nil
}

// spawn runs task in the background. Close ends its context and waits for it. After Close, spawn does nothing.
func (s *Server) spawn(task func(context.Context)) (started bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.lifetime.Err() != nil {
		return false
	}
	s.tasks.Go(func() { task(s.lifetime) })
	return true
}

// Close stops the background work and waits for it. Call it after stopping the gRPC server and before closing
// the resource manager.
func (s *Server) Close() {
	s.closing.Do(func() {
		s.mu.Lock()
		s.stop()
		s.mu.Unlock()
		s.tasks.Wait()
		s.cfg.Metrics.Unregister(s.metrics.all)
	})
}

// Describe returns the participant's identity and state. It checks no fence, because a node calls it before the
// participant is registered.
func (s *Server) Describe(ctx context.Context, req *pb.DescribeRequest) (*pb.DescribeResponse, error) {
	if caller := access.CallerOf(ctx); len(req.GetNodes()) > 0 && (caller.Role == auth.Node || caller.Anonymous()) {
		s.offer.Store(new(req.GetNodes()))
		s.setStandby(req.GetStandby())
		if req.GetBusy() { // a standby must be ready to take over: its connections open, and the branches known
			s.activity.markBusy()
		}
	}
	b := s.fence.binding.Load()
	prepared, oldest := s.oldest()
	return &pb.DescribeResponse{
		Database: s.fence.epoch.db != nil, DatabaseUnreachable: s.reach.unreachable(),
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
	for b := range s.doubt.all {
		n, age = n+1, max(age, time.Since(b.since))
	}
	for _, b := range s.apps.list() {
		n, age = n+1, max(age, time.Since(b.since))
	}
	return n, age
}
