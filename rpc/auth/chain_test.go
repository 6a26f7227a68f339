package auth

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"io"
	"math/big"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
)

const production = "spiffe://example.com/concordat/production"

// issued is a certificate of a company's CA. Its chain ends below the root.
type issued struct{ tls.Certificate }

func newRoot(name string) issued {
	return issued{must(sign(&x509.Certificate{Subject: pkix.Name{CommonName: name}, IsCA: true, KeyUsage: x509.KeyUsageCertSign}, 100*time.Hour, nil))}
}

// issue signs a certificate that is valid for ten hours, unless change says otherwise.
func (ca issued) issue(uris string, change func(*x509.Certificate)) issued {
	template := &x509.Certificate{ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth, x509.ExtKeyUsageServerAuth}}
	for _, uri := range strings.Fields(uris) {
		template.URIs = append(template.URIs, must(url.Parse(uri)))
	}
	pair := must(sign(template, 10*time.Hour, &ca.Certificate))
	if change != nil {
		change(template)
		pair.Certificate[0] = must(x509.CreateCertificate(rand.Reader, template, ca.Leaf, pair.Leaf.PublicKey, ca.PrivateKey))
		pair.Leaf = must(x509.ParseCertificate(pair.Certificate[0]))
	}
	if !isRoot(ca.Leaf) {
		pair.Certificate = append(pair.Certificate, ca.Certificate.Certificate...)
	}
	return issued{pair}
}

func (ca issued) below(name, uri string, validity time.Duration) issued {
	return ca.issue(uri, func(c *x509.Certificate) {
		c.Subject.CommonName = name
		c.IsCA = true
		c.KeyUsage = x509.KeyUsageCertSign
		c.NotAfter = time.Now().Add(validity)
	})
}

func (c issued) chain() []*x509.Certificate {
	return must(x509.ParseCertificates(slices.Concat(c.Certificate.Certificate...)))
}

// mount puts the three files of a Secret into dir as the kubelet does: it replaces one symbolic link.
func (c issued) mount(dir string, root issued) string {
	version := must(os.MkdirTemp(dir, "..version"))
	key := bytes.TrimPrefix(encode(c.Certificate, nil), encodeCertificates(c.Leaf))
	for name, data := range map[string][]byte{chainFile: encodeCertificates(c.chain()...), keyFile: key, rootsFile: encodeCertificates(root.Leaf)} {
		check(os.WriteFile(filepath.Join(version, name), data, 0o600))
		_ = os.Symlink(filepath.Join("..data", name), filepath.Join(dir, name)) // exists from the second time on
	}
	check(errors.Join(os.Symlink(version, version+".link"), os.Rename(version+".link", filepath.Join(dir, "..data"))))
	return dir
}

func listen(t *testing.T) net.Listener {
	l := must(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { _ = l.Close() })
	return l
}

// ports serves gRPC, Raft and HTTP. Each result makes one request, and returns the error that the dialer sees.
func ports(t *testing.T, server *Credentials) map[string]func(*Credentials) error {
	rpc, raft, web := listen(t), listen(t), listen(t)
	g := grpc.NewServer(grpc.Creds(server.GRPC(Identity{})))
	healthpb.RegisterHealthServer(g, health.NewServer())
	t.Cleanup(g.Stop)
	go g.Serve(rpc)
	go server.Serve(&http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		if peer, err := PeerOfRequest(req); peer == nil {
			fmt.Fprint(w, err)
		}
	})}, web)
	return map[string]func(*Credentials) error{
		"gRPC": func(c *Credentials) error {
			transport := c.GRPC(AnyNode)
			conn := must(grpc.NewClient(rpc.Addr().String(), grpc.WithTransportCredentials(transport)))
			defer conn.Close()
			_, err := healthpb.NewHealthClient(conn).Check(t.Context(), &healthpb.HealthCheckRequest{})
			if rejected := Rejected(transport); rejected != nil {
				return rejected
			}
			return err
		},
		"gRPC library": func(c *Credentials) error {
			config := c.TLSConfig()
			config.ServerName = "n1.example.com"
			conn := must(grpc.NewClient(rpc.Addr().String(), grpc.WithTransportCredentials(credentials.NewTLS(config))))
			defer conn.Close()
			_, err := healthpb.NewHealthClient(conn).Check(t.Context(), &healthpb.HealthCheckRequest{})
			if err != nil && status.Code(err) != codes.Unauthenticated {
				return fmt.Errorf("code %s", status.Code(err))
			}
			return err
		},
		"Raft": func(c *Credentials) error {
			raw := must(net.Dial("tcp", raft.Addr().String()))
			go func() {
				if conn, _, err := server.SecureRaft(must(raft.Accept()), false); err == nil {
					_, _ = io.Copy(conn, conn)
					_ = conn.Close()
				}
			}()
			conn, _, err := c.SecureRaft(raw, true)
			if err != nil {
				return err
			}
			defer conn.Close()
			must(io.WriteString(conn, "hello"))
			_, err = io.ReadFull(conn, make([]byte, len("hello")))
			return err
		},
		"HTTP": func(c *Credentials) error {
			config := c.TLSConfig()
			config.ServerName = "n1.example.com"
			resp := must((&http.Client{Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}}).Get("https://" + web.Addr().String()))
			defer resp.Body.Close()
			if text := must(io.ReadAll(resp.Body)); len(text) > 0 {
				return errors.New(string(text))
			}
			return nil
		},
	}
}

// Every port accepts a chain through any issuing CA, and tells the owner of any other certificate what is wrong.
func TestCompanyCertificates(t *testing.T) {
	root := newRoot("root")
	east, west := root.below("east", "", time.Hour), root.below("west", "", time.Hour)
	const id = production + "/node/n2"
	stolen := west.issue(id, nil)
	server := must(FindServer(east.issue(production+"/node/n1", func(c *x509.Certificate) { c.DNSNames = []string{"n1.example.com"} }).mount(t.TempDir(), root), n1, nil, nil))
	server.SetRevoked(func(p Peer) error {
		if p.Certificate.Equal(stolen.Leaf) {
			return errors.New("is revoked\n\x1b[2J")
		}
		return nil
	})
	alone := west.issue(id, nil)
	alone.Certificate.Certificate = alone.Certificate.Certificate[:1]
	requests := ports(t, server)
	honest := west.issue(id, nil).mount(t.TempDir(), root)
	for name, tc := range map[string]struct {
		cert issued
		want string
	}{
		"another issuing CA":   {west.issue(id, nil), ""},
		"two intermediates":    {west.below("team", "", time.Hour).issue(id, nil), ""},
		"revoked":              {stolen, "is revoked"},
		"expired":              {west.issue(id, func(c *x509.Certificate) { c.NotAfter = time.Now().Add(-time.Minute) }), "node/n2 expired at"},
		"not yet valid":        {west.issue(id, func(c *x509.Certificate) { c.NotBefore = time.Now().Add(time.Hour) }), "is not valid before"},
		"expired intermediate": {root.below("old", "", -time.Minute).issue(id, nil), `the CA "CN=old", which expired at`},
		"another root":         {newRoot("root").below("west", "", time.Hour).issue(id, nil), `"CN=west", an unknown authority for node/n1`},
		"no intermediate":      {alone, "lacks its intermediates"},
		"signed by a workload": {west.issue("spiffe://example.com/web", nil).issue(id, nil), "unknown authority"},
		"only for servers":     {west.issue(id, func(c *x509.Certificate) { c.ExtKeyUsage = c.ExtKeyUsage[1:] }), "key usage clientAuth"},
		"a CA":                 {root.below("ca", id, time.Hour), "CA:FALSE"},
		"irrevocable":          {west.issue(id, func(c *x509.Certificate) { c.SerialNumber = new(big.Int) }), "serial number"},
		"a long serial number": {west.issue(id, func(c *x509.Certificate) { c.SerialNumber = new(big.Int).Lsh(big.NewInt(1), 160) }), "serial number"},
		"another trust domain": {west.issue("spiffe://example.org/concordat/production/node/n2", nil), "another cluster"},
		"another cluster":      {west.issue("spiffe://example.com/concordat/staging/node/n2", nil), "another cluster"},
		"a longer path":        {west.issue(production+"/x/node/n2", nil), "another cluster"},
		"a shorter path":       {west.issue("spiffe://example.com/node/n2", nil), "another cluster"},
		"another workload":     {west.issue("spiffe://example.com/ns/shop/sa/web", nil), "no identity"},
		"no URI":               {west.issue("", nil), "no identity"},
		"two URIs":             {west.issue(id+" spiffe://example.com/web", nil), "no identity"},
		"another scheme":       {west.issue("https://example.com/concordat/production/node/n2", nil), "no identity"},
		"escaped slashes":      {west.issue("spiffe://example.com/concordat%2Fproduction%2Fnode%2Fn2", nil), "no identity"},
		"an escape sequence":   {west.issue("spiffe://example.com/%1B%0A/node/n2", nil), "no identity"},
		"a query":              {west.issue(id+"?x", nil), "no identity"},
	} {
		for port, request := range requests {
			t.Run(name+"/"+port, func(t *testing.T) {
				var log bytes.Buffer
				dialer := must(Find(honest))
				dialer.current.Load().pair = tc.cert.Certificate // past the dialer's own checks
				dialer.SetLogger(hclog.New(&hclog.LoggerOptions{Output: &log}))
				err := request(dialer)
				wantError(t, err, tc.want)
				if err != nil && (port == "gRPC" || port == "Raft") && (strings.ContainsAny(err.Error(), "\n\x1b") || !strings.Contains(log.String(), "node/n1 rejects these credentials")) {
					t.Errorf("the error is %q, and the log has %q", err, &log)
				}
			})
		}
	}
}

// A process does not start with a certificate that its peers would reject.
func TestOwnCertificateIsChecked(t *testing.T) {
	root := newRoot("root")
	const id = production + "/node/n1"
	for want, cert := range map[string]issued{
		"key usage serverAuth":       root.issue(id, func(c *x509.Certificate) { c.ExtKeyUsage = c.ExtKeyUsage[:1] }),
		"is not valid before":        root.issue(id, func(c *x509.Certificate) { c.NotBefore = time.Now().Add(time.Hour) }),
		"from the CA that issued it": root.below("old", "", -time.Minute).issue(id, nil),
		"unknown authority":          newRoot("other").issue(id, nil),
		"no identity":                root.issue("", nil),
	} {
		_, err := FindServer(cert.mount(t.TempDir(), root), n1, nil, nil)
		wantError(t, err, want)
	}
}

// A renewal by another issuing CA takes effect, and a connection ends with the first CA of its chain that expires.
func TestSecretIsReloaded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		root := newRoot("root")
		east, west := root.below("east", "", time.Hour), root.below("west", "", 50*time.Hour)
		dir := east.issue(production+"/node/n1", nil).mount(t.TempDir(), root)
		server, neglected := must(Load(dir)), must(Load(dir))
		peer := must(Load(west.issue(production+"/node/n2", nil).mount(t.TempDir(), root)))
		if !server.Expires().Equal(east.Leaf.NotAfter) {
			t.Errorf("expires at %s, and its CA at %s", server.Expires(), east.Leaf.NotAfter)
		}
		old := must(connect(neglected, peer, n2, nil))
		west.issue(production+"/node/n1", nil).mount(dir, root)
		server.Reload()
		<-time.After(2 * time.Hour)
		check(server.Problem())
		must(connect(peer, server, n1, nil))
		must(connect(server, peer, n2, nil))
		if peer.CloseInvalid(); isOpen(old) {
			t.Error("a connection outlives the CA of its certificate")
		}
	})
}

// A subordinate's certificates lead to the root, but the cluster trusts neither the root's other CAs nor a replaced
// subordinate.
func TestSubordinate(t *testing.T) {
	root := newRoot("root")
	east := root.below("east", "", time.Hour)
	load := func(ca issued) (*CA, error) {
		path := filepath.Join(t.TempDir(), "ca.pem")
		check(os.WriteFile(path, encode(ca.Certificate, append(ca.chain()[1:], root.Leaf)), 0o600))
		return LoadCA(path)
	}
	_, err := load(east)
	wantError(t, err, "exactly one URI")
	_, err = load(east.issue(production, nil))
	wantError(t, err, "needs CA:TRUE")
	_, err = load(east.below("upper", production, time.Hour).below("lower", production, time.Hour))
	wantError(t, err, "only the first certificate")
	_, err = load(east.below("expired", production, -time.Minute))
	wantError(t, err, "cannot issue valid certificates")

	d := Directory(t.TempDir())
	first := must(load(east.below("first", production, time.Hour)))
	check(d.CreateWith(first))
	server := must(d.Issue(Request{Identity: n1}))
	company := must(Load(east.issue(production+"/operator/eve", nil).mount(t.TempDir(), root)))
	var log bytes.Buffer
	server.SetLogger(hclog.New(&hclog.LoggerOptions{Output: &log}))
	_, err = connect(company, server, n1, nil)
	if !strings.Contains(log.String(), "an unknown authority for node/n1") {
		t.Errorf("the server's log: %q", &log)
	}
	wantError(t, err, "node/n1 rejects these credentials") // so it has accepted the server's chain

	wantError(t, d.AddCA(nil), "--ca")
	wantError(t, d.AddCA(first), "new key")
	wantError(t, d.AddCA(must(load(root.below("other", "spiffe://example.org", time.Hour)))), "needs the URI")
	check(cmp.Or(d.AddCA(must(load(root.below("second", production, time.Hour)))), d.SwitchCA()))
	server.Reload()
	old := must(first.Issue(Request{Identity: Admin}))
	old.current.Load().pool.AddCert(root.Leaf)
	old.current.Load().trusted = append(old.current.Load().trusted, root.Leaf)
	must(connect(old, server, n1, nil))
	check(d.RemoveCA())
	server.Reload()
	must(connect(must(Find(string(d))), server, n1, nil))
	_, err = connect(old, server, n1, nil)
	wantError(t, err, "node/n1 rejects these credentials")
}
