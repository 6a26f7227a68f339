package fsm

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/fsm/codec"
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
	next.Grants, next.Tokens, next.Revoked = map[string]*Grant{}, map[string]*Token{}, slices.Clone(p.Revoked)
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

// Encode returns p in the format of the command SetPolicy.
func (p *Policy) Encode() []byte { return codec.Encode(p, codePolicy) }

func (m *Machine) applySetPolicy(index uint64, c *fsmpb.SetPolicy) Result {
	next := new(Policy)
	if len(c.GetPolicy()) > MaxPolicyBytes || codec.Decode(c.GetPolicy(), next, codePolicy) != nil {
		return malformed(fmt.Sprintf("policy: an encoded Policy of at most %d bytes", MaxPolicyBytes))
	}
	if next.Version != m.policy.Version {
		return rejection(KindPolicyChanged, "")
	}
	slices.Sort(next.Revoked)
	next.Version, next.Revoked = index, slices.Compact(next.Revoked)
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
	next.Version, next.TrustDomain, next.Tokens = index, domain, nil
	m.policy = &next
}

func codePolicy(c *codec.Coder, p *Policy) {
	codec.Number(c, &p.Version)
	codec.Text(c, &p.TrustDomain)
	codeMap(c, &p.Grants, func(g *Grant) string { return g.Identity }, func(c *codec.Coder, g *Grant) {
		codeTexts(c, &g.Identity, &g.Role, &g.IDPrefix)
		c.Bool(&g.AllIDs)
		codec.List(c, &g.Participants, codec.Text[string])
		codec.List(c, &g.Read, codec.Text[string])
	})
	codeMap(c, &p.Tokens, func(t *Token) string { return t.ID }, func(c *codec.Coder, t *Token) {
		codeTexts(c, &t.ID, &t.Identity, &t.Creator, &t.Hash, &t.PublicKey)
		codec.Number(c, &t.ExpiresMS)
	})
	codec.List(c, &p.Revoked, codec.Text[string])
}
