package participant

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/concordat-tx/concordat/rpc/interactive"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// peerTimeout limits a read of the registry, and a forwarded Commit, Rollback or Release.
	peerTimeout = time.Second
	// registryAge is the shortest time between two reads of the registry.
	registryAge = 100 * time.Millisecond
	// forwardedKey is the metadata of a request that must not be forwarded again.
	forwardedKey = "concordat-from-endpoint"
)

// Registry is an optional interface for a Cluster. With it, the endpoints of a Database reach each other's open
// branches (H4). The Go client implements it.
type Registry interface {
	// Endpoints returns the registered addresses of a participant.
	Endpoints(ctx context.Context, participant string) ([]string, error)
	// Connect returns a client for one of them.
	Connect(ctx context.Context, participant, endpoint string) (pb.ParticipantClient, error)
}

// peers finds and calls the other endpoints of this participant. It calls only registered addresses (P18).
type peers struct {
	name     string
	endpoint string   // the address of this process
	registry Registry // nil if the participant cannot have other endpoints

	reading sync.Mutex // serialises reads of the registry; guards read
	read    time.Time

	mu        sync.Mutex // guards the fields below
	endpoints []string
	owners    recent[string, string] // by id: the address to which its Prepare was forwarded
}

func newPeers(cfg Config) *peers {
	p := &peers{name: cfg.Name}
	if _, shared := cfg.ResourceManager.(Database); shared {
		p.registry, _ = cfg.Cluster.(Registry)
	}
	return p
}

// self returns the owner in the receipts of this process.
func (p *peers) self() string { return interactive.OwnerOf(p.endpoint) }

// find returns the address of owner if it is another endpoint. For an empty owner it returns all other endpoints.
func (p *peers) find(ctx context.Context, owner string) []string {
	if p.registry == nil || owner == p.self() {
		return nil
	}
	if owner == "" || len(p.cached(owner)) == 0 {
		p.refresh(ctx)
	}
	return p.cached(owner)
}

func (p *peers) cached(owner string) []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(p.endpoints), func(address string) bool {
		return address == p.endpoint || owner != "" && owner != interactive.OwnerOf(address)
	})
}

// refresh reads the registry. If that fails, the old addresses stay.
func (p *peers) refresh(ctx context.Context) {
	p.reading.Lock()
	defer p.reading.Unlock()
	if time.Since(p.read) < registryAge {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, peerTimeout)
	defer cancel()
	endpoints, err := p.registry.Endpoints(ctx, p.name)
	if p.read = time.Now(); err == nil {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.endpoints = endpoints
	}
}

// forwardPrepare returns the vote of the endpoint that a receipt names as the owner. It returns nil if this process
// must vote: from its own open branch, or from the journal if the owner has not voted within half of the budget.
func (p *peers) forwardPrepare(ctx context.Context, req *pb.PrepareRequest) *pb.PrepareResponse {
	receipt, ok := interactive.ParsePayload(req.GetPayload())
	if !ok || isForwarded(ctx) {
		return nil
	}
	found := p.find(ctx, receipt.Owner)
	if len(found) == 0 {
		return nil
	}
	p.mu.Lock()
	p.owners.put(req.GetBranch().GetId(), found[0])
	p.mu.Unlock()
	deadline, _ := ctx.Deadline()
	return forward(ctx, p, found[0], time.Until(deadline)/2, pb.ParticipantClient.Prepare, req)
}

// forwardDecision sends a decision, once, to the endpoint that received the Prepare. It returns nil if this process
// must settle the branch. Any endpoint can, but in MariaDB it has to kill the owner's session first.
func (p *peers) forwardDecision(ctx context.Context, f *pb.Fence, b *pb.BranchRef, d decision) *pb.SettleResponse {
	p.mu.Lock()
	address := p.owners.get(b.GetId())
	if address != "" {
		p.owners.put(b.GetId(), "")
	}
	p.mu.Unlock()
	switch {
	case address == "":
		return nil
	case d == commit:
		return forward(ctx, p, address, peerTimeout, pb.ParticipantClient.Commit, &pb.CommitRequest{Fence: f, Branch: b})
	}
	return forward(ctx, p, address, peerTimeout, pb.ParticipantClient.Rollback, &pb.RollbackRequest{Fence: f, Branch: b})
}

// forward calls a method at another endpoint. It returns nil if the call fails.
func forward[Request, Response any](ctx context.Context, p *peers, address string, timeout time.Duration,
	method func(pb.ParticipantClient, context.Context, Request, ...grpc.CallOption) (*Response, error), req Request,
) *Response {
	ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(ctx, forwardedKey, p.self()), timeout)
	defer cancel()
	peer, err := p.registry.Connect(ctx, p.name, address)
	if err != nil {
		return nil
	}
	resp, _ := method(peer, ctx, req)
	return resp
}

func isForwarded(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, forwardedKey)) > 0
}

const recentEntries = 8192

// recent is a map that keeps the last recentEntries entries, and at most twice as many. The zero value is empty.
type recent[K comparable, V any] struct{ newer, older map[K]V }

func (r *recent[K, V]) put(key K, value V) {
	if r.newer == nil || len(r.newer) == recentEntries {
		r.older, r.newer = r.newer, map[K]V{}
	}
	r.newer[key] = value
}

// get returns the zero value for a missing key.
func (r *recent[K, V]) get(key K) V {
	if value, ok := r.newer[key]; ok {
		return value
	}
	return r.older[key]
}
