package agent

import (
	"context"
	"io"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Store is the data of a participant.
type Store interface {
	resource.Manager
	io.Closer
}

// Spec describes an agent that runs inside a node. Its value must be comparable: Host.Set restarts an agent only if
// its Spec has changed.
type Spec interface {
	// Open connects to the data. The Host retries after any error. It logs the error and shows it to operators, so the
	// error must not contain a password. Open must not write to a database of another cluster than clusterID.
	Open(ctx context.Context, clusterID string) (Store, error)
	// Summary lists the settings that should be equal on all nodes. It must not contain a password.
	Summary() string
}

// Node is what the agents use of the node that they run in.
type Node struct {
	// Config is the template for each agent. The Host sets Name, ResourceManager, Cluster and InNode. Guard is the node's.
	Config
	// Endpoint is the result of rpc.NodeEndpoint, and Address is where this process reaches its own gRPC port.
	Endpoint, Address string
	// Dial has the node's credentials.
	Dial []rpc.DialOption
	// ClusterID returns the id of the node's cluster, or "" until the node has been bootstrapped or has joined.
	ClusterID func() string
	// Registry returns a participant's record in the node's replica, or nil.
	Registry func(name string) *fsm.Participant
}

// Host runs agents inside a node, on the node's port and with its certificate (ADR 0068). None of its methods waits
// for a database, except in a call to that database's agent. The zero value has no agents. It is safe for concurrent use.
type Host struct {
	mu      sync.RWMutex
	agents  map[string]*hosted         // by name
	stopped map[string]<-chan struct{} // by name: closed once the latest agent that was started has released everything
	node    *Node                      // nil unless the node runs
	servers sqldb.Servers
}

// Set makes specs, by participant name, the list of agents. It may be called before Start.
func (h *Host) Set(specs map[string]Spec) {
	h.mu.Lock()
	defer h.mu.Unlock()

	next := map[string]*hosted{}
	for name, a := range h.agents {
		if specs[name] == a.spec {
			next[name] = a
		} else {
			a.cancel()
		}
	}
	for name, spec := range specs {
		if next[name] == nil {
			next[name] = h.start(name, spec)
		}
	}
	h.agents = next
}

// Start starts the agents in the background.
func (h *Host) Start(node Node) {
	h.mu.Lock()
	defer h.mu.Unlock()

	h.node = &node
	h.stopped = map[string]<-chan struct{}{}
	for name, a := range h.agents {
		h.agents[name] = h.start(name, a.spec)
	}
}

// start returns a new agent, which runs if the node does. The caller holds h.mu.
func (h *Host) start(name string, spec Spec) *hosted {
	ctx, cancel := context.WithCancel(h.servers.Context(context.Background()))
	a := &hosted{name: name, spec: spec, node: h.node, cancel: cancel, problem: errStarting, problemSince: time.Now()}
	if h.node == nil {
		return a
	}

	previous := h.stopped[name]
	stopped := make(chan struct{})
	h.stopped[name] = stopped
	go func() {
		defer close(stopped)
		if previous != nil {
			<-previous // it still has metrics under this name
		}
		a.run(ctx)
	}()
	return a
}

// Stop stops the agents. It waits only briefly, because closing the connections to a database that hangs takes long.
// The endpoints stay registered: the leader skips them until the node is back.
func (h *Host) Stop() {
	h.mu.Lock()
	for _, a := range h.agents {
		a.cancel()
	}
	h.node = nil
	stopping := slices.Collect(maps.Values(h.stopped))
	h.mu.Unlock()

	timeout := time.After(stopGrace)
	for _, stopped := range stopping {
		select {
		case <-stopped:
		case <-timeout:
			return
		}
	}
}

// Status describes the agents, in the order of their names.
func (h *Host) Status() (list []*pb.AgentStatus) {
	h.mu.RLock()
	defer h.mu.RUnlock()

	for _, name := range slices.Sorted(maps.Keys(h.agents)) {
		list = append(list, h.agents[name].status())
	}
	return list
}

// Interceptor returns an interceptor that passes the calls for an agent to that agent. It must follow the node's
// Guard. Such a call never reaches a handler of the node, because the Guard has authorized it for the agent.
func (h *Host) Interceptor() grpc.UnaryServerInterceptor {
	// The agents have quotas of their own. A read that the node relays to one of them must not wait for a slot that the
	// same read already holds.
	quotas := access.Quotas()

	return func(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		name := rpc.AgentOf(ctx)
		if name == "" {
			return next(ctx, req)
		}

		h.mu.RLock()
		a := h.agents[name]
		h.mu.RUnlock()
		if a == nil {
			return nil, rpc.Errorf(rpc.ReasonWrongParticipant, "is a node that does not list the database %.64q", name)
		}
		return quotas(ctx, req, info, func(ctx context.Context, req any) (any, error) { return a.call(ctx, info.FullMethod, req) })
	}
}
