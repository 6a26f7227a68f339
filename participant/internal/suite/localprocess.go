package suite

import (
	"context"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/participant/internal/server"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// localProcess implements Process with an in-process server.Server. Its listener survives Kill.
type localProcess struct {
	name     string
	harness  *Harness
	cluster  server.Cluster
	endpoint string
	close    func() error

	rm     resource.Manager
	server *server.Server
	kill   context.CancelFunc // cancels the calls in flight

	mu                   sync.RWMutex // held for reading during a call; guards all below
	ctx                  context.Context
	pb.ParticipantServer // nil after Kill
}

func newLocalProcess(name string, h *Harness, cluster server.Cluster, inner ...grpc.UnaryServerInterceptor) (*localProcess, error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	p := &localProcess{name: name, harness: h, cluster: cluster, endpoint: l.Addr().String()}
	g := rpc.NewServer(rpc.ServerOptions{Interceptors: slices.Insert(inner, 0, p.intercept)})
	pb.RegisterParticipantServer(g, p)
	p.close = serve(g, l)
	return p, nil
}

// Start opens the resource manager and serves it.
func (p *localProcess) Start() (err error) {
	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()
	if p.rm, err = p.harness.Open(ctx); err != nil {
		return fmt.Errorf("open the resource manager: %w", err)
	}
	cfg := server.DefaultConfig()
	cfg.Name = p.name
	cfg.ResourceManager = p.rm
	cfg.Cluster = p.cluster
	cfg.InquiryDelay = 20 * time.Millisecond
	cfg.ForgetEvery = 30 * time.Millisecond
	if p.server, err = server.Open(ctx, cfg); err != nil {
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.ctx, p.kill = context.WithCancel(context.Background())
	p.ParticipantServer = p.server
	return nil
}

// Kill crashes the resource manager.
func (p *localProcess) Kill() error {
	if p.server == nil {
		return nil
	}
	p.kill()
	p.mu.Lock() // waits for the calls in flight
	p.ParticipantServer = nil
	p.mu.Unlock()
	p.server.Close()
	p.server = nil
	return p.harness.Crash()
}

// Crashed returns nil: a localProcess never exits unexpectedly.
func (p *localProcess) Crashed() error { return nil }

var errKilled = rpc.Errorf(rpc.ReasonUnreachable, "the participant was killed")

// intercept fails calls that start or finish after Kill.
func (p *localProcess) intercept(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	p.mu.RLock()
	defer p.mu.RUnlock()
	if p.ParticipantServer == nil {
		return nil, errKilled
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(p.ctx, cancel)()
	resp, err := next(ctx, req)
	if p.ctx.Err() != nil {
		return nil, errKilled
	}
	return resp, err
}
