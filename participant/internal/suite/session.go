package suite

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// firstGeneration is 2 so that checks can send an older generation.
	firstGeneration = 2
	// probeTimeout limits a Describe of a participant that may not be running.
	probeTimeout = 2 * time.Second
	// startTimeout can be generous, because the exit of a child process is detected immediately.
	startTimeout = 30 * time.Second
)

// session holds the connection to the participant and the fake leader's state during one run.
type session struct {
	cfg     Config
	client  pb.ParticipantClient
	cluster *fakeCluster
	local   *localProcess // nil without a Harness
	closers []func() error

	name, clusterID, incarnation string
	run                          string       // random; makes ids and keys unique across runs
	serial                       atomic.Int64 // counter for unique

	mu         sync.Mutex // guards all below
	generation uint32
	term       uint64
	sequence   uint64
	floor      rpc.Attempt // highest floor sent to the participant
}

// newLeader starts a new term and, if restored is set, a new generation.
func (s *session) newLeader(restored bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.term++
	s.sequence = 0
	if restored {
		s.generation++
	}
}

// nextAttempt returns a new highest attempt. It leaves a gap for later attempts of the same transaction.
func (s *session) nextAttempt() rpc.Attempt {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.sequence += 10
	return rpc.Attempt{Generation: s.generation, Term: s.term, Sequence: s.sequence}
}

// fence returns the current fence, without a floor.
func (s *session) fence() *pb.Fence {
	s.mu.Lock()
	defer s.mu.Unlock()
	return &pb.Fence{ClusterId: s.clusterID, Generation: s.generation, Term: s.term, Participant: s.name, Incarnation: s.incarnation}
}

func (s *session) raiseFloor(floor rpc.Attempt) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.floor = resource.Newer(s.floor, floor)
}

func (s *session) highestFloor() rpc.Attempt {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.floor
}

// unique returns a name that is unique across runs.
func (s *session) unique(prefix string) string {
	return fmt.Sprintf("%s-%s-%d", prefix, s.run, s.serial.Add(1))
}

// start starts the Process or Harness, and connects to the participant. It serves the fake cluster last,
// because a participant must be able to start without a cluster. The caller must call close, even after an error.
func (s *session) start(ctx context.Context, cfg Config) (err error) {
	s.cfg = cfg
	s.cfg.Patience = cmp.Or(cfg.Patience, 10*time.Second)
	s.cfg.Silence = cmp.Or(cfg.Silence, 200*time.Millisecond)
	s.run = strings.ToLower(rand.Text()[:8])
	s.cluster = &fakeCluster{session: s, answers: map[resource.Ref]pb.BranchOutcome_Answer{}, asked: map[inquiry]int{}}
	if cfg.Listener != nil {
		s.closers = append(s.closers, func() error { _ = cfg.Listener.Close(); return nil }) // the server may have closed it
	}
	if cfg.Harness != nil {
		if s.local, err = newLocalProcess("suite", cfg.Harness, s.cluster); err != nil {
			return err
		}
		s.closers = append(s.closers, s.local.close)
		s.cfg.Endpoint = s.local.endpoint
		s.cfg.Process = s.local
		s.name = s.local.name
	}

	conn, err := rpc.Dial(s.cfg.Endpoint, rpc.WithCredentials(cfg.Credentials), rpc.WithPeer(auth.Identity{Role: auth.Participant}),
		rpc.WithInterceptor(retryNotReady))
	if err != nil {
		return err
	}
	s.closers = append(s.closers, conn.Close)
	s.client = pb.NewParticipantClient(conn)

	if err := s.cfg.Process.Start(); err != nil {
		return fmt.Errorf("start the participant: %w", err)
	}
	s.closers = append(s.closers, s.cfg.Process.Kill)
	if err := s.identify(ctx); err != nil {
		return err
	}
	if cfg.Listener != nil {
		server := rpc.NewServer(rpc.ServerOptions{Credentials: cfg.Credentials})
		pb.RegisterCoordinatorServer(server, clusterServer{fakeCluster: s.cluster})
		pb.RegisterClusterServer(server, clusterServer{fakeCluster: s.cluster})
		pb.RegisterAccessServer(server, clusterServer{fakeCluster: s.cluster})
		s.closers = append(s.closers, serve(server, cfg.Listener))
	}
	return nil
}

// retryNotReady repeats a call as a leader would: a participant may need longer to reach the cluster than one call allows.
// All tries together get callTimeout.
func retryNotReady(ctx context.Context, method string, req, resp any, conn *grpc.ClientConn, call grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	for try := 1; ; try++ {
		if err := call(ctx, method, req, resp, conn, opts...); rpc.ReasonOf(err) != rpc.ReasonNotReady || try == 10 {
			return err
		}
	}
}

// serve serves l until stop is called.
func serve(server *rpc.Server, l net.Listener) (stop func() error) {
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(l) }) // returns after Stop
	return func() error {
		server.Stop()
		serving.Wait()
		return nil
	}
}

// close releases the session's resources and joins any errors to err.
func (s *session) close(err error) error {
	for _, closer := range slices.Backward(s.closers) {
		if failed := closer(); failed != nil {
			err = errors.Join(err, failed)
		}
	}
	return err
}

// identify waits for the participant, and checks that its data does not belong to a cluster.
func (s *session) identify(ctx context.Context) error {
	d, err := s.awaitServing(ctx)
	if err != nil {
		return err
	}
	s.name = d.GetName()
	if err := fsm.CheckParticipant("name returned by Describe", s.name); err != nil {
		return err
	}
	if bound := d.GetClusterId(); bound != "" {
		return fmt.Errorf("the data of %s belongs to cluster %s: run the suite against a participant with an empty store", s.name, bound)
	}

	s.incarnation = d.GetIncarnation()
	s.clusterID = "conform-" + s.run
	s.generation = firstGeneration
	s.term = 1
	return nil
}

// awaitServing waits until Describe succeeds.
func (s *session) awaitServing(ctx context.Context) (d *pb.DescribeResponse, err error) {
	patience := max(s.cfg.Patience, startTimeout)
	await(ctx, patience, func() bool {
		d, err = s.describe(ctx, min(patience, probeTimeout))
		return err == nil || s.cfg.Process.Crashed() != nil
	})
	switch {
	case err == nil:
		return d, nil
	case s.cfg.Process.Crashed() != nil:
		return nil, rpc.Errorf(rpc.ReasonUnreachable, "the participant exited: %w", s.cfg.Process.Crashed())
	}
	return nil, rpc.Errorf(rpc.ReasonUnreachable, "no response to Describe from %s within %s: %w", s.cfg.Endpoint, patience, err)
}

// await polls ok, and reports whether it became true before limit passed or ctx ended.
func await(ctx context.Context, limit time.Duration, ok func() bool) bool {
	end := time.Now().Add(limit)
	for range retry.Tries(ctx, time.Millisecond, 50*time.Millisecond) {
		if done := ok(); done || time.Now().After(end) {
			return done
		}
	}
	return false
}

func (s *session) describe(ctx context.Context, timeout time.Duration) (*pb.DescribeResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return s.client.Describe(ctx, &pb.DescribeRequest{Fence: s.fence()})
}

// restart kills the participant and waits until it serves again.
func (s *session) restart(ctx context.Context) error {
	if err := s.cfg.Process.Kill(); err != nil {
		return fmt.Errorf("kill the participant: %w", err)
	}
	if err := s.cfg.Process.Start(); err != nil {
		return fmt.Errorf("restart the participant: %w", err)
	}
	_, err := s.awaitServing(ctx)
	return err
}
