package access

import (
	"context"
	"errors"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"golang.org/x/sync/semaphore"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/limit"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Leader sends a Guard's requests to the leader. A client.Client implements it.
type Leader interface {
	GetPolicy(context.Context, *pb.GetPolicyRequest) (*pb.Policy, error)
	RecordAudit(context.Context, *pb.AuditRecord) (*pb.RecordAuditResponse, error)
}

// Guard authorizes and audits the requests of one node or participant. It is safe for concurrent use.
type Guard struct {
	// Leader must be set before the first request.
	Leader Leader
	// IsMember reports whether a node is a member. By default it uses the list that came with the latest fetch.
	IsMember func(node string) bool

	self        auth.Identity
	credentials *auth.Credentials
	log         hclog.Logger
	denials     rate.Sometimes // paces logDenial

	policy  atomic.Pointer[fsm.Policy]
	storing sync.Mutex   // held by writers of policy
	members atomic.Value // []string

	fetches  atomic.Uint64       // the number of fetches that have started
	fetching *semaphore.Weighted // a cancellable mutex; held during a fetch
	fetched  uint64              // the number of the last successful fetch; guarded by fetching
}

// NewGuard returns the Guard of the node or participant self, and makes credentials reject revoked peers. If
// credentials is nil, the Guard allows every request and still audits. A node passes its policy to SetPolicy; a
// participant runs Follow.
func NewGuard(self auth.Identity, credentials *auth.Credentials, log hclog.Logger) *Guard {
	g := &Guard{self: self, credentials: credentials, log: log, denials: rate.Sometimes{Interval: time.Second}, fetching: semaphore.NewWeighted(1)}
	g.policy.Store(noPolicy)
	g.IsMember = g.isFetchedMember
	if g.Enforces() {
		credentials.SetRevoked(func(p auth.Peer) error {
			// A node lets a revoked node connect, so that it learns of its removal.
			if c := callerOfPeer(p); c.RevokedBy(g.policy.Load()) || self.Role != auth.Node && g.IsRevokedNode(p.Identity) {
				return g.logDenial("TLS", errors.New(rpc.FromError(c.revokedError()).Message))
			}
			return nil
		})
	}
	return g
}

// Enforces reports whether access control is on.
func (g *Guard) Enforces() bool { return g.credentials != nil }

// Unary is the interceptor for unary calls, multiplexed or not.
func (g *Guard) Unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (resp any, err error) {
	r := rowOf(info.FullMethod)
	c, err := g.admitCall(ctx, r, req)
	if err != nil {
		return nil, err
	}
	ctx = c.attach(ctx)
	err = g.audit(ctx, r, req, func() (err error) {
		resp, err = next(ctx, req)
		return err
	})
	return resp, err
}

// Stream is the interceptor for streams. It authorizes the caller again for every message.
func (g *Guard) Stream(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	r := rowOf(info.FullMethod)
	if r.Open {
		return next(srv, stream)
	}
	c, err := g.admitCall(stream.Context(), r, nil)
	if err != nil {
		return err
	}
	ctx := c.attach(stream.Context())
	return g.audit(ctx, r, nil, func() error { return next(srv, &guardedStream{stream, ctx, g, r}) })
}

type guardedStream struct {
	grpc.ServerStream
	ctx   context.Context
	guard *Guard
	row   *row
}

func (s *guardedStream) Context() context.Context { return s.ctx }

func (s *guardedStream) SendMsg(m any) error {
	if err := s.check(); err != nil {
		return err
	}
	return s.ServerStream.SendMsg(m)
}

func (s *guardedStream) RecvMsg(m any) error {
	if err := s.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	return s.check()
}

// check also ends a stream whose handler filters by an outdated grant. That error is retryable.
func (s *guardedStream) check() error {
	c, err := s.guard.admitCall(s.ctx, s.row, nil)
	if err == nil && c.IDPrefix() != CallerOf(s.ctx).IDPrefix() {
		return rpc.Errorf(rpc.ReasonNotReady, "the grant of %s has changed: open the stream again", c)
	}
	return err
}

// AdmitHTTP authenticates a request by its token or else its certificate, and checks that the role may call method:
// the path of a page, or the gRPC method of a route. It returns the request's context with the caller.
func (g *Guard) AdmitHTTP(req *http.Request, method string) (context.Context, error) {
	return g.admitHTTP(req, method, func(p *fsm.Policy) (*Caller, error) { return callerOfRequest(req, p) })
}

func callerOfRequest(req *http.Request, p *fsm.Policy) (*Caller, error) {
	if header := req.Header.Get("Authorization"); header != "" {
		return callerOfBearer(header, p)
	}
	switch peer, err := auth.PeerOfRequest(req); {
	case err != nil:
		return nil, rpc.Errorf(rpc.ReasonUnauthenticated, "%w", err)
	case peer != nil:
		return callerOfPeer(*peer), nil
	}
	return nil, rpc.Errorf(rpc.ReasonUnauthenticated, "send a client certificate, or a token from 'concordat token create' in the header 'Authorization: Bearer TOKEN'")
}

func (g *Guard) admitHTTP(req *http.Request, method string, identify func(*fsm.Policy) (*Caller, error)) (context.Context, error) {
	r := rowOf(method)
	c, err := g.admit(req.Context(), r, func(p *fsm.Policy) (*Caller, error) {
		c, err := identify(p)
		if err == nil {
			err = c.resolve(p)
		}
		if err != nil {
			return c, err
		}
		return c, r.authorizeRole(c)
	})
	if err != nil {
		return nil, err
	}
	if !c.Anonymous() || !g.Enforces() {
		limit.Authenticate(req, c.String())
	}
	return c.attach(req.Context()), nil
}

// Pages guards a handler that serves only paths of the table. Its errors are plain text.
func (g *Guard) Pages(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		switch _, err := g.AdmitHTTP(req, req.URL.Path); rpc.ReasonOf(err) {
		case "":
			next.ServeHTTP(w, req)
		case rpc.ReasonUnauthenticated:
			w.Header().Set("WWW-Authenticate", "Bearer")
			http.Error(w, err.Error(), http.StatusUnauthorized)
		case rpc.ReasonPermissionDenied:
			http.Error(w, err.Error(), http.StatusForbidden)
		default:
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
		}
	})
}

// admitCall returns the caller of a gRPC call that the row allows.
func (g *Guard) admitCall(ctx context.Context, r *row, req any) (*Caller, error) {
	// A participant that has just started must not serve a revoked caller. Describe is exempt, because a new leader
	// calls it before it answers any request (P14).
	if g.LacksPolicy() && !r.Open && r.Method != pb.Participant_Describe_FullMethodName {
		if err := g.fetch(ctx); err != nil {
			return nil, err
		}
	}
	c, err := g.admit(ctx, r, func(p *fsm.Policy) (*Caller, error) {
		c, err := authenticate(ctx, p)
		if err != nil {
			return c, err
		}
		if err := r.authorize(call{c, req, g.participantOf(ctx, req)}); err != nil {
			return c, err
		}
		return c, checkAgent(ctx, p)
	})
	if err != nil {
		return nil, err
	}
	return c, g.checkMember(ctx, r, c)
}

// admit runs check with the current policy. If the result may be due to a token or grant that this process has not
// received yet, it fetches the leader's policy and runs check again.
func (g *Guard) admit(ctx context.Context, r *row, check func(*fsm.Policy) (*Caller, error)) (*Caller, error) {
	if r.Open || !g.Enforces() {
		return &Caller{}, nil
	}

	c, err := check(g.policy.Load())
	dependsOnGrant := c != nil && (c.role == auth.Client && r.Client != nil || r.cell(c.role) == grantedPause)
	grantMayBeStale := dependsOnGrant && (err != nil || c.lacksGrant())
	if err == errUnknownToken || grantMayBeStale {
		if failed := g.fetch(ctx); failed != nil && err != nil {
			return nil, failed
		}
		c, err = check(g.policy.Load())
	}

	if err != nil && c != nil { // an unknown sender cannot write to the log
		return nil, g.logDenial(r.name(), err)
	}
	return c, err
}

// authenticate returns the peer of a gRPC call or, if that is a node or the gateway, the caller that it names.
func authenticate(ctx context.Context, p *fsm.Policy) (*Caller, error) {
	named := metadata.ValueFromIncomingContext(ctx, callerKey)
	if peer, ok := auth.PeerOf(ctx); ok {
		c := callerOfPeer(peer)
		if err := c.resolve(p); err != nil || peer.Role != auth.Node || len(named) == 0 {
			return c, err
		}
	} else if !auth.InMemory(ctx) || len(named) == 0 {
		return nil, rpc.Errorf(rpc.ReasonUnauthenticated, "a client certificate is required")
	}
	c, err := parseForwarded(named)
	if err != nil {
		return nil, err
	}
	return c, c.resolve(p)
}

// participantOf returns the value of call.participant.
func (g *Guard) participantOf(ctx context.Context, req any) string {
	if g.self.Role == auth.Participant {
		return g.self.Name
	}
	if agent := rpc.AgentOf(ctx); agent != "" { // that agent serves the call, whatever the request names
		return agent
	}
	switch r := req.(type) {
	case interface{ GetParticipant() string }:
		return r.GetParticipant()
	case interface{ GetFence() *pb.Fence }:
		return r.GetFence().GetParticipant()
	}
	return ""
}

// logDenial logs at most one denial per second, and returns err.
func (g *Guard) logDenial(method string, err error) error {
	g.denials.Do(func() { g.log.Warn("access denied", "method", method, "error", err) })
	return err
}
