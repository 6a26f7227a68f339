package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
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
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Server implements concordat.v1.Participant on top of a ResourceManager. It is safe for concurrent use: calls
// for one transaction id are serialised, and calls for different ids run concurrently.
//
// It holds the state that requests and background loops share. A loop with state of its own has its own type; see
// startLoops.
type Server struct {
	pb.UnimplementedParticipantServer

	cfg     Config
	log     hclog.Logger
	rm      resource.Manager
	db      sqldb.Database // rm, or nil if it is not a Database
	fence   *fence
	locks   KeyedMutex
	doubt   *inDoubtSet
	apps    applicationSet
	alerts  *alerts
	metrics *metrics

	activity *activity // nil unless rm is an ApplicationDatabase
	reach    reachability
	warming  warming
	timeouts timeouts

	offer        atomic.Pointer[map[string]string] // the node addresses in a leader's latest probe, until followOffers takes them
	standbyUntil atomic.Pointer[time.Time]         // see standsBy
	nextNode     atomic.Uint64                     // see askLeader
	settledSince atomic.Int64                      // branches settled since the last round of forgetLoop
	forgetNow    chan struct{}                     // capacity 1; starts a round early
	rescanNow    chan struct{}                     // capacity 1; see rescanSoon

	// retrySlots has maxSettling slots. Every retry of a decision holds one, whether it comes from settleLater or from
	// the leader. A first try needs none.
	retrySlots *semaphore.Weighted
	// batchSlots has maxBatchWorkers slots. A worker of SettleBatch holds one until it ends, even after the response.
	batchSlots *semaphore.Weighted

	lifetime context.Context
	stop     context.CancelFunc // ends lifetime
	tasks    sync.WaitGroup
	closing  sync.Once

	// mu guards settling. It is also held while a task is started and while stop is called, so that no task starts
	// once Close waits for tasks.
	mu sync.Mutex

	// settling has the branches whose decision is known, and is being applied in the background. It is not durable:
	// after a restart, the leader's retries and the inquiries bring the decisions back.
	//
	// Invariant: each entry has exactly one goroutine in keepSettling, and len(settling) <= maxRetried.
	settling map[resource.Ref]bool
}

// timeouts limit the calls to the resource manager that belong to no single loop. Each grows when it expires
// (docs/design/slow-databases.md).
type timeouts struct {
	identity retry.Timeout // reading the cluster id before an inquiry
	bind     retry.Timeout // storing a leader's fence
	floor    retry.Timeout // StoreFloor
	settle   retry.Timeout // retried and batched Commits and Rollbacks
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

	s.lifetime, s.stop = context.WithCancel(context.Background())
	s.db, _ = s.rm.(sqldb.Database)
	s.startLoops()
	return s, nil
}

// startLoops starts the background work that applies to the resource manager.
func (s *Server) startLoops() {
	if db, ok := s.rm.(sqldb.ApplicationDatabase); ok {
		s.activity = &activity{turns: make(chan struct{})}
		pings := newPinger(s)
		orphans := &orphanResolver{Server: s}
		markers := &markerCleaner{Server: s}
		s.spawn(func(ctx context.Context) { pings.pingLoop(ctx, db) })
		s.spawn(func(ctx context.Context) { orphans.orphanLoop(ctx, db) })
		s.spawn(func(ctx context.Context) { markers.markerLoop(ctx, db) })
	}
	if db, ok := s.rm.(sqldb.LoginReporter); ok {
		s.spawn(func(ctx context.Context) { s.loginLoop(ctx, db) })
	}
	if db, ok := s.rm.(sqldb.SessionEnder); ok {
		s.spawn(func(ctx context.Context) { s.expiryLoop(ctx, db) })
	}
	if db, ok := s.rm.(sqldb.HoldEnder); ok {
		s.spawn(func(ctx context.Context) { s.lostHoldLoop(ctx, db) })
	}
	if db, ok := s.rm.(sqldb.WaitEnder); ok {
		s.spawn((&waitWatcher{Server: s, db: db}).waitLoop)
	}
	if db, ok := s.rm.(sqldb.BlockerFinder); ok {
		s.spawn(func(ctx context.Context) { s.blockerLoop(ctx, db) })
	}
	if db, ok := s.rm.(sqldb.SupportChecker); ok {
		s.spawn(func(ctx context.Context) { s.supportLoop(ctx, db) })
	}
	if db, ok := s.rm.(sqldb.HazardFinder); ok {
		s.spawn(func(ctx context.Context) { s.hazardLoop(ctx, db) })
	}

	notifier := &alerting.Notifier{
		URL: s.cfg.AlertWebhook, Transport: s.cfg.AlertTransport, Repeat: s.cfg.AlertRepeat, Alerts: s.alerts.list,
		ClusterID: func() string { return s.fence.binding.Load().ClusterID }, Posts: s.metrics.notifications, Logger: s.log,
	}
	if s.cfg.Guard != nil {
		s.spawn(s.cfg.Guard.Follow)
	}
	s.spawn(func(ctx context.Context) { s.alerts.watchCredentials(ctx, s.cfg.Credentials) })
	s.spawn(notifier.Run)
	s.spawn(s.followOffers)

	inquiries := &inquirer{Server: s}
	journal := &journalCleaner{Server: s}
	s.spawn(inquiries.inquireLoop)
	s.spawn(journal.forgetLoop)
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
