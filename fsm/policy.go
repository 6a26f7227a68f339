package fsm

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// MaxPolicyBytes limits the encoded Policy, because each change logs all of it.
const MaxPolicyBytes = 256 << 10

// Policy is the replicated part of access control; rpc/access interprets it. It is immutable once stored.
// Identities have the form ROLE/NAME.
type Policy struct {
	Version     uint64            // log index of the last change
	TrustDomain string            // of the last leader that had a certificate
	Grants      map[string]*Grant // by identity
	Tokens      map[string]*Token // by id
	Revoked     []string          // identities and serial numbers of certificates, sorted
}

// Grant says what an identity may do. The message Grant of access.proto describes the fields.
type Grant struct {
	Identity, Role     string
	Participants, Read []string
	IDPrefix           string
	AllIDs             bool
	Pause              []string
}

// Token is a bearer token without its secret.
type Token struct {
	ID, Identity, Creator string
	Hash                  string // of the secret
	PublicKey             string // Ed25519, 32 bytes; verifies the console's sessions
	ExpiresMS             int64  // Unix time
}

// Policy returns the current policy.
func (m *Machine) Policy() *Policy { return m.policy }

// Clone returns a copy whose maps and list may be modified.
func (p *Policy) Clone() *Policy {
	next := *p
	next.Grants = map[string]*Grant{}
	next.Tokens = map[string]*Token{}
	next.Revoked = slices.Clone(p.Revoked)
	maps.Copy(next.Grants, p.Grants)
	maps.Copy(next.Tokens, p.Tokens)
	return &next
}

// IsRevoked reports whether an identity or a serial number is revoked.
func (p *Policy) IsRevoked(identityOrSerial string) bool {
	_, found := slices.BinarySearch(p.Revoked, identityOrSerial)
	return found
}

// NodePrefix starts the identity of a node. The node's id follows.
const NodePrefix = "node/"

// RevokedNodes returns the ids of the nodes whose identity is revoked.
func (p *Policy) RevokedNodes() (ids []string) {
	for _, subject := range p.Revoked {
		if id, ok := strings.CutPrefix(subject, NodePrefix); ok {
			ids = append(ids, id)
		}
	}
	return ids
}

// Command returns the command that replaces the policy of version p.Version with p.
func (p *Policy) Command() *fsmpb.Command {
	return &fsmpb.Command{Kind: &fsmpb.Command_SetPolicy{SetPolicy: &fsmpb.SetPolicy{Policy: p.proto()}}}
}

// Size returns the bytes that count against MaxPolicyBytes.
func (p *Policy) Size() int { return proto.Size(p.proto()) }

func (m *Machine) applySetPolicy(index uint64, c *fsmpb.SetPolicy) Result {
	next := policyFrom(c.GetPolicy())
	if c.GetPolicy() == nil || next.Size() > MaxPolicyBytes {
		return malformed(fmt.Sprintf("policy: required, at most %d bytes", MaxPolicyBytes))
	}
	if next.Version != m.policy.Version {
		return rejection(KindPolicyChanged, "")
	}
	slices.Sort(next.Revoked)
	next.Version = index
	next.Revoked = slices.Compact(next.Revoked)
	m.policy = next
	return Result{}
}

// setTrustDomain records the trust domain of a new leader. A new domain invalidates all certificates, so it also
// deletes the tokens, which the holders of those certificates created.
func (m *Machine) setTrustDomain(index uint64, domain string) {
	if domain == "" || domain == m.policy.TrustDomain {
		return
	}
	next := *m.policy
	next.Version = index
	next.TrustDomain = domain
	next.Tokens = nil
	m.policy = &next
}

func (p *Policy) proto() *fsmpb.Policy {
	out := &fsmpb.Policy{Version: p.Version, TrustDomain: p.TrustDomain, Revoked: p.Revoked}
	for _, g := range sortedValues(p.Grants) {
		out.Grants = append(out.Grants, &fsmpb.Grant{
			Identity: g.Identity, Role: g.Role, Participants: g.Participants, Read: g.Read, IdPrefix: g.IDPrefix, AllIds: g.AllIDs, Pause: g.Pause,
		})
	}
	for _, t := range sortedValues(p.Tokens) {
		out.Tokens = append(out.Tokens, &fsmpb.Token{
			Id: t.ID, Identity: t.Identity, Creator: t.Creator, Hash: t.Hash, PublicKey: []byte(t.PublicKey), ExpiresMs: t.ExpiresMS,
		})
	}
	return out
}

func policyFrom(p *fsmpb.Policy) *Policy {
	out := &Policy{Version: p.GetVersion(), TrustDomain: p.GetTrustDomain(), Grants: map[string]*Grant{}, Tokens: map[string]*Token{}, Revoked: p.GetRevoked()}
	for _, g := range p.GetGrants() {
		out.Grants[g.GetIdentity()] = &Grant{
			Identity: g.GetIdentity(), Role: g.GetRole(), Participants: g.GetParticipants(), Read: g.GetRead(), IDPrefix: g.GetIdPrefix(), AllIDs: g.GetAllIds(),
			Pause: g.GetPause(),
		}
	}
	for _, t := range p.GetTokens() {
		out.Tokens[t.GetId()] = &Token{
			ID: t.GetId(), Identity: t.GetIdentity(), Creator: t.GetCreator(), Hash: t.GetHash(), PublicKey: string(t.GetPublicKey()), ExpiresMS: t.GetExpiresMs(),
		}
	}
	return out
}
