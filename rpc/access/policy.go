package access

import (
	"context"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// followInterval is how often a participant asks for the policy, which determines how quickly a revocation reaches it.
	followInterval = time.Second
	// fetchTimeout gives the client time to detect a frozen node and try another.
	fetchTimeout = 3 * time.Second
)

// noPolicy is the policy of a Guard that has not received one.
var noPolicy = &fsm.Policy{}

// SetPolicy makes p the policy unless the Guard has a newer one, and closes the connections of revoked peers.
func (g *Guard) SetPolicy(p *fsm.Policy) { g.store(p, nil) }

// store is like SetPolicy, but if the current policy is the one passed as outdated, it replaces it regardless of
// version. The leader's version can be lower than the current one after the cluster has lost history.
func (g *Guard) store(p, outdated *fsm.Policy) {
	g.storing.Lock()
	defer g.storing.Unlock()
	if current := g.policy.Load(); g.Enforces() && (p.Version > current.Version || current == outdated) {
		g.policy.Store(p)
		g.credentials.CloseInvalid()
	}
}

// Follow fetches the policy every second until ctx is done. While no leader answers, the last policy applies.
func (g *Guard) Follow(ctx context.Context) {
	for g.fetchesPolicy() {
		if err := g.fetch(ctx); err != nil {
			g.log.Debug("keeping the previous policy", "error", err)
		}
		if retry.Sleep(ctx, followInterval) != nil {
			return
		}
	}
}

// LacksPolicy reports whether a participant still refuses all calls but Describe, because no leader has sent it the
// policy.
func (g *Guard) LacksPolicy() bool { return g.fetchesPolicy() && g.policy.Load() == noPolicy }

// fetchesPolicy reports whether the Guard must poll the leader for the policy. A node, and the agents inside it, get
// the policy from the node's replica instead.
func (g *Guard) fetchesPolicy() bool { return g.Enforces() && g.self.Role != auth.Node }

// fetch updates the policy to at least the one that the leader had when fetch was called, or returns NOT_READY.
// One request is in flight at a time. It also serves all callers that arrived before it started.
func (g *Guard) fetch(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ownContext{ctx}, fetchTimeout)
	defer cancel()
	failed := func(err error) error {
		return rpc.Errorf(rpc.ReasonNotReady, "%s cannot get the grants, tokens and revocations from the leader; try again: %v", g.self, err)
	}
	started := g.fetches.Load()
	if err := g.fetching.Acquire(ctx, 1); err != nil {
		return failed(err)
	}
	defer g.fetching.Release(1)
	if g.fetched > started {
		return nil
	}
	number := g.fetches.Add(1)
	known := g.policy.Load()
	req := &pb.GetPolicyRequest{}
	if known != noPolicy {
		req.KnownVersion = &known.Version
	}
	p, err := g.Leader.GetPolicy(ctx, req)
	if err != nil {
		return failed(err)
	}
	before, _ := g.members.Swap(p.GetMembers()).([]string)
	if known == noPolicy || p.GetVersion() != known.Version {
		g.store(policyFrom(p), known)
	} else if !slices.Equal(before, p.GetMembers()) {
		g.credentials.CloseInvalid() // see IsRevokedNode
	}
	g.fetched = number
	return nil
}

// ownContext hides the caller and the metadata of a request, for the calls that a Guard makes on its own behalf.
type ownContext struct{ context.Context }

func (ownContext) Value(any) any { return nil }

// PolicyProto converts a policy to protobuf.
func PolicyProto(p *fsm.Policy) *pb.Policy {
	out := &pb.Policy{Version: p.Version, TrustDomain: p.TrustDomain, Revoked: p.Revoked}
	for _, identity := range slices.Sorted(maps.Keys(p.Grants)) {
		g := p.Grants[identity]
		out.Grants = append(out.Grants, &pb.Grant{Identity: identity, Role: g.Role, Participants: g.Participants, Read: g.Read, IdPrefix: g.IDPrefix, AllIds: g.AllIDs, Pause: g.Pause})
	}
	for _, id := range slices.Sorted(maps.Keys(p.Tokens)) {
		out.Tokens = append(out.Tokens, TokenProto(p.Tokens[id]))
	}
	return out
}

// TokenProto converts a token to protobuf.
func TokenProto(t *fsm.Token) *pb.Token {
	return &pb.Token{Id: t.ID, Identity: t.Identity, Creator: t.Creator, Hash: t.Hash, PublicKey: []byte(t.PublicKey), ExpiresAt: timestamppb.New(time.UnixMilli(t.ExpiresMS))}
}

// GrantFrom converts a grant from protobuf.
func GrantFrom(g *pb.Grant) *fsm.Grant {
	return &fsm.Grant{Identity: g.GetIdentity(), Role: g.GetRole(), Participants: g.GetParticipants(), Read: g.GetRead(), IDPrefix: g.GetIdPrefix(), AllIDs: g.GetAllIds(), Pause: g.GetPause()}
}

func policyFrom(p *pb.Policy) *fsm.Policy {
	out := noPolicy.Clone()
	out.Version = p.GetVersion()
	out.TrustDomain = p.GetTrustDomain()
	out.Revoked = p.GetRevoked()
	for _, g := range p.GetGrants() {
		out.Grants[g.GetIdentity()] = GrantFrom(g)
	}
	for _, t := range p.GetTokens() {
		out.Tokens[t.GetId()] = &fsm.Token{
			ID: t.GetId(), Identity: t.GetIdentity(), Creator: t.GetCreator(), Hash: t.GetHash(), PublicKey: string(t.GetPublicKey()),
			ExpiresMS: t.GetExpiresAt().AsTime().UnixMilli(),
		}
	}
	return out
}
