package auth

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"
	"strings"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/shell"
)

// Role is the kind of an identity. It determines which methods the identity may call.
type Role string

// The roles.
const (
	Node        Role = "node"
	Participant Role = "participant"
	Client      Role = "client"
	Viewer      Role = "viewer"
	Operator    Role = "operator"
	Backup      Role = "backup" // may only take backups
)

// Roles lists all roles.
var Roles = []Role{Node, Participant, Client, Viewer, Operator, Backup}

// Named returns the identity with this role and the given name.
func (r Role) Named(name string) Identity { return Identity{Role: r, Name: name} }

// Identity names a process or a person. A certificate holds it as the URI spiffe://DOMAIN/ROLE/NAME. All
// certificates of a cluster, and no others, have the same DOMAIN: a trust domain, which a path may follow.
type Identity struct {
	Role Role
	Name string
}

// AnyNode matches every node where an expected peer is given.
var AnyNode = Identity{Role: Node}

// ParseIdentity parses ROLE/NAME.
func ParseIdentity(text string) (Identity, error) {
	role, name, _ := strings.Cut(text, "/")
	id := Role(role).Named(name)
	return id, id.Validate()
}

// String returns ROLE/NAME.
func (id Identity) String() string { return string(id.Role) + "/" + id.Name }

// IssueCommand returns the command that issues a certificate for id.
func (id Identity) IssueCommand(flags ...string) string {
	return shell.Command("concordat cert issue "+string(id.Role), id.Name, flags...)
}

// Validate returns a *fsm.FieldError unless the role is known and the name has 1 to 64 bytes of [A-Za-z0-9._-], or
// of [a-z0-9-] for a participant.
func (id Identity) Validate() error {
	switch {
	case !slices.Contains(Roles, id.Role):
		return &fsm.FieldError{Field: "role", Limit: "node, participant, client, viewer, operator or backup", Got: fmt.Sprintf("%q", id.Role)}
	case id.Role == Participant:
		return fsm.CheckParticipant("name", id.Name)
	}
	return fsm.CheckNodeID("name", id.Name)
}

func (id Identity) isServer() bool { return id.Role == Node || id.Role == Participant }

const uriScheme = "spiffe"

func uriOf(id string) *url.URL {
	host, _, _ := strings.Cut(id, "/")
	return &url.URL{Scheme: uriScheme, Host: host, Path: id[len(host):]}
}

// spiffeID returns the only URI of a certificate without its scheme, or "" if that is not a SPIFFE ID.
func spiffeID(cert *x509.Certificate) string {
	if len(cert.URIs) != 1 {
		return ""
	}
	u := cert.URIs[0]
	if *u != (url.URL{Scheme: uriScheme, Host: u.Host, Path: u.Path}) || u.Host == "" || u.EscapedPath() != u.Path { // no user, query or escapes
		return ""
	}
	return u.Host + u.Path
}

// cutIdentity splits DOMAIN/ROLE/NAME.
func cutIdentity(id string) (domain, identity string) {
	i := strings.LastIndexByte(id[:max(0, strings.LastIndexByte(id, '/'))], '/')
	return id[:max(0, i)], id[i+1:]
}

// Peer is an identity and the certificate that names it.
type Peer struct {
	Identity
	Certificate *x509.Certificate
}

// Domain returns the trust domain of the certificate, with the path that precedes the role.
func (p Peer) Domain() string {
	domain, _ := cutIdentity(spiffeID(p.Certificate))
	return domain
}

// Serial returns the serial number of the certificate in lowercase hexadecimal.
func (p Peer) Serial() string { return p.Certificate.SerialNumber.Text(16) }

// Hosts returns the DNS names and IP addresses of the certificate.
func (p Peer) Hosts() []string {
	hosts := slices.Clone(p.Certificate.DNSNames)
	for _, ip := range p.Certificate.IPAddresses {
		hosts = append(hosts, ip.String())
	}
	return hosts
}

// parsePeer reads the identity of a certificate. It does not verify the certificate.
func parsePeer(cert *x509.Certificate) (Peer, error) {
	domain, identity := cutIdentity(spiffeID(cert))
	if domain == "" {
		return Peer{}, errors.New("the certificate has no identity: it needs exactly one URI, spiffe://DOMAIN/ROLE/NAME")
	}
	id, err := ParseIdentity(identity)
	if err != nil {
		return Peer{}, fmt.Errorf("the certificate has no identity: %.100q is not spiffe://DOMAIN/ROLE/NAME: %.200s", cert.URIs[0], err)
	}
	return Peer{id, cert}, nil
}

// Info is the credentials.AuthInfo of a gRPC connection that this package has accepted. Another AuthInfo may embed it.
type Info struct {
	credentials.TLSInfo
	Peer Peer
}

func (i Info) peer() Peer { return i.Peer }

// PeerOf returns the caller of a gRPC handler. It returns false if the connection does not use TLS.
func PeerOf(ctx context.Context) (Peer, bool) {
	if p, ok := peer.FromContext(ctx); ok {
		if info, ok := p.AuthInfo.(interface{ peer() Peer }); ok {
			return info.peer(), true
		}
	}
	return Peer{}, false
}

// inMemoryNetwork is the network of the connection from a node's HTTP gateway to its gRPC server.
const inMemoryNetwork = "bufconn"

var inMemoryPeer = &peer.Peer{Addr: &net.UnixAddr{Net: inMemoryNetwork}}

// WithInMemoryPeer returns a context for which InMemory returns true.
func WithInMemoryPeer(ctx context.Context) context.Context { return peer.NewContext(ctx, inMemoryPeer) }

// InMemory reports whether the caller of a gRPC handler is the HTTP gateway of the same process.
func InMemory(ctx context.Context) bool {
	p, ok := peer.FromContext(ctx)
	return ok && p.Addr.Network() == inMemoryNetwork
}
