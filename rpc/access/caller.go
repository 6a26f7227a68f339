package access

import (
	"context"
	"crypto/x509"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
)

const (
	// callerKey is the metadata key under which a node or its gateway names the original caller: identity,
	// credential and expiry in Unix milliseconds, separated by spaces. A Guard ignores it from other peers.
	callerKey = "concordat-caller"

	certificatePrefix = "certificate:"
	tokenPrefix       = "token:"

	// AllParticipants stands for every participant in a grant.
	AllParticipants = "*"
)

// Caller is the sender of a request. The zero Caller is anonymous and unrestricted, as with --insecure.
type Caller struct {
	auth.Identity
	certificate *x509.Certificate // if the caller is the peer of the connection
	credential  string            // otherwise
	expires     time.Time

	// Set by resolve.
	role  auth.Role // Identity.Role, unless the grant lowers it
	grant *fsm.Grant
}

type contextKey struct{}

// CallerOf returns the caller of a handler that runs behind a Guard, and otherwise an anonymous one.
func CallerOf(ctx context.Context) *Caller {
	if c, ok := ctx.Value(contextKey{}).(*Caller); ok {
		return c
	}
	return &Caller{}
}

func (c *Caller) attach(ctx context.Context) context.Context {
	return context.WithValue(ctx, contextKey{}, c)
}

func callerOfPeer(p auth.Peer) *Caller {
	return &Caller{Identity: p.Identity, certificate: p.Certificate, expires: p.Certificate.NotAfter}
}

// Anonymous reports whether access control is off.
func (c *Caller) Anonymous() bool { return c.Role == "" }

// MayOperate reports whether the caller may do what an operator may.
func (c *Caller) MayOperate() bool { return c.Anonymous() || c.role == auth.Operator }

// String returns ROLE/NAME, or "anonymous".
func (c *Caller) String() string {
	if c.Anonymous() {
		return "anonymous"
	}
	return c.Identity.String()
}

// credentialName returns certificate:SERIAL or token:ID, or "" for an anonymous caller.
func (c *Caller) credentialName() string {
	if c.certificate != nil {
		return certificatePrefix + auth.Peer{Certificate: c.certificate}.Serial()
	}
	return c.credential
}

// RevokedBy reports whether p revokes the caller's identity or certificate. For the identity of a node, see
// Guard.IsRevokedNode instead.
func (c *Caller) RevokedBy(p *fsm.Policy) bool {
	return len(p.Revoked) > 0 && (c.Role != auth.Node && p.IsRevoked(c.String()) || p.IsRevoked(strings.TrimPrefix(c.credentialName(), certificatePrefix)))
}

// resolve checks that the credential is still valid, and looks up the caller's role and grant.
func (c *Caller) resolve(p *fsm.Policy) error {
	switch id, isToken := strings.CutPrefix(c.credential, tokenPrefix); {
	case isToken && p.Tokens[id] == nil:
		return errUnknownToken
	case time.Now().After(c.expires):
		return rpc.Errorf(rpc.ReasonUnauthenticated, "%s of %s expired at %s; ask an operator for a new one", c.credentialName(), c, c.expires.UTC().Format(time.RFC3339))
	case c.RevokedBy(p):
		return c.revokedError()
	}
	if c.role, c.grant = c.Role, p.Grants[c.String()]; c.grant != nil && c.grant.Role != "" {
		c.role = auth.Role(c.grant.Role)
	}
	return nil
}

func (c *Caller) revokedError() error {
	return rpc.Errorf(rpc.ReasonUnauthenticated, "%s of %s is revoked", c.credentialName(), c)
}

func (c *Caller) lacksGrant() bool { return c.role == auth.Client && c.grant == nil }

// IDPrefix returns the prefix that the caller's transaction ids must have.
func (c *Caller) IDPrefix() string {
	if c.role != auth.Client || c.grant == nil {
		return ""
	}
	return c.grant.IDPrefix
}

// SeesID reports whether a response to the caller may include the transaction.
func (c *Caller) SeesID(id string) bool {
	if c.role != auth.Client {
		return true
	}
	if c.grant == nil {
		return false
	}

	// Every id starts with the empty prefix, but a grant must allow all ids explicitly.
	hasOwnPrefix := c.grant.IDPrefix != "" && strings.HasPrefix(id, c.grant.IDPrefix)
	return c.grant.AllIDs || hasOwnPrefix
}

// SeesAllTransactions reports whether the caller may list the transactions of every other caller.
func (c *Caller) SeesAllTransactions() bool {
	return c.MayOperate() || c.role == auth.Viewer || c.role == auth.Client && c.grant != nil && c.grant.AllIDs
}

// SeesParticipant reports whether a response to the caller may include the participant.
func (c *Caller) SeesParticipant(name string) bool {
	switch c.role {
	case auth.Participant:
		return name == c.Name
	case auth.Client:
		return c.grant != nil && (includes(c.grant.Participants, name) || includes(c.grant.Read, name))
	}
	return true
}

// MayPause reports whether the caller may hold back the commits of the participant.
func (c *Caller) MayPause(participant string) bool {
	return c.MayOperate() || c.grant != nil && includes(c.grant.Pause, participant)
}

// IsClient reports whether the caller has the role client, by its identity or by its grant.
func (c *Caller) IsClient() bool { return c.role == auth.Client }

func includes(granted []string, participant string) bool {
	return slices.Contains(granted, participant) || slices.Contains(granted, AllParticipants)
}

// Forward returns a context for the calls that a node makes on behalf of the caller of ctx. Their receiver
// authorizes that caller instead of the node.
func Forward(ctx context.Context) context.Context {
	c, ok := ctx.Value(contextKey{}).(*Caller)
	if !ok {
		return ctx // the node's own call
	}
	return metadata.AppendToOutgoingContext(ctx, callerKey, c.String()+" "+c.credentialName()+" "+strconv.FormatInt(c.expires.UnixMilli(), 10))
}

// parseForwarded decodes the values of callerKey.
func parseForwarded(values []string) (*Caller, error) {
	if fields := strings.Fields(values[0]); len(values) == 1 && len(fields) == 3 {
		id, badIdentity := auth.ParseIdentity(fields[0])
		if expires, err := strconv.ParseInt(fields[2], 10, 64); err == nil && badIdentity == nil {
			return &Caller{Identity: id, credential: fields[1], expires: time.UnixMilli(expires)}, nil
		}
	}
	return nil, rpc.Errorf(rpc.ReasonUnauthenticated, "the metadata %s does not name one caller", callerKey)
}
