package auth

import (
	"crypto/tls"
	"errors"
	"io"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/test/bufconn"
)

var n1, n2, seats = Node.Named("n1"), Node.Named("n2"), Participant.Named("seats")

func must[T any](v T, err error) T {
	check(err)
	return v
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

// wantError checks that err contains text, or that it is nil if text is empty.
func wantError(t *testing.T, err error, text string) {
	t.Helper()
	if (err == nil) != (text == "") || err != nil && !strings.Contains(err.Error(), text) {
		t.Errorf("got error %v, want %q", err, text)
	}
}

func newDirectory(t *testing.T, ids ...Identity) Directory {
	d := Directory(t.TempDir())
	check(d.Create())
	for _, id := range ids {
		must(d.Issue(Request{Identity: id}))
	}
	return d
}

// connect performs a handshake in memory. It returns the dialer's end and the errors of both sides. change may
// modify the dialer's configuration.
func connect(dialer, server *Credentials, want Identity, change func(*tls.Config)) (net.Conn, error) {
	l := bufconn.Listen(1 << 16)
	accepted := make(chan error)
	go func() {
		conn, _, err := server.accept(must(l.Accept()), Identity{}, "h2", raftHandshake(tls.Server))
		if err == nil {
			_, err = io.WriteString(conn, "x")
		}
		accepted <- err
	}()
	raw := must(l.Dial())
	conn, _, err := dialer.dial(raw, want, "h2", raftHandshake(func(conn net.Conn, config *tls.Config) *tls.Conn {
		if change != nil {
			change(config)
		}
		return tls.Client(conn, config)
	}), func(*CertificateError) {})
	if err == nil {
		_, err = conn.Read(make([]byte, 1))
	}
	if err != nil {
		_ = raw.Close()
	}
	return conn, errors.Join(err, <-accepted)
}

func isOpen(conn net.Conn) bool {
	_, err := io.WriteString(conn, "x")
	return err == nil
}

func TestHandshake(t *testing.T) {
	ca := must(NewCA())
	forger := must(newCA(ca.domain()))
	forger.trusted = append(forger.trusted, ca.trusted...)
	issue := func(ca *CA, id Identity) *Credentials { return must(ca.Issue(Request{Identity: id})) }
	node := issue(ca, n1)
	expired := must(ca.Issue(Request{Identity: n2, Validity: -time.Minute}))
	for name, tc := range map[string]struct {
		dialer, server *Credentials
		peer           Identity
		change         func(*tls.Config)
		want           string
	}{
		"the expected node":     {node, issue(ca, n2), n2, nil, ""},
		"any node":              {issue(ca, Admin), node, AnyNode, nil, ""},
		"another node":          {node, node, n2, nil, "names node/n1, not node/n2"},
		"same name, other role": {node, issue(ca, Participant.Named("n2")), n2, nil, "names participant/n2"},
		"a participant as node": {node, issue(ca, seats), AnyNode, nil, "not a node"},
		"a client as server":    {node, issue(ca, Admin), Identity{}, nil, "key usage"},
		"another cluster":       {node, issue(must(NewCA()), n2), n2, nil, "another cluster"},
		"forged server":         {node, issue(forger, n2), n2, nil, "unknown authority"},
		"forged dialer":         {issue(forger, n2), node, n1, nil, "unknown authority"},
		"expired server":        {node, expired, n2, nil, "expired"},
		"expired dialer":        {expired, node, n1, nil, "expired"},
		"no certificate":        {node, node, n1, func(c *tls.Config) { c.Certificates = nil }, "didn't provide a certificate"},
		"another's certificate": {node, node, n1, func(c *tls.Config) { c.Certificates[0].PrivateKey = forger.signer.PrivateKey }, "invalid signature"},
		"TLS 1.2":               {node, node, n1, func(c *tls.Config) { c.MinVersion, c.MaxVersion = 0, tls.VersionTLS12 }, "version"},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := connect(tc.dialer, tc.server, tc.peer, tc.change)
			wantError(t, err, tc.want)
		})
	}
}

// An unusable file leaves the previous credentials in use, and is a Problem until it is repaired.
func TestReloadKeepsCredentials(t *testing.T) {
	d := newDirectory(t, n1, n2)
	c := must(Load(d.File(n1)))
	good := c.PEM()
	serial := c.Self().Serial()
	for want, data := range map[string][]byte{
		"PEM format":   good[:len(good)-40],
		"/node/n2":     must(os.ReadFile(d.File(n2))),
		"this process": must(must(NewCA()).Issue(Request{Identity: n1})).PEM(),
		"expired":      must(must(d.CA()).Issue(Request{Identity: n1, Validity: -time.Minute})).PEM(),
		"the CA":       encode(c.current.Load().pair, nil),
	} {
		check(os.WriteFile(c.Path(), data, 0o600))
		c.Reload()
		wantError(t, c.Problem(), want)
		if c.Self().Serial() != serial {
			t.Errorf("%s: the file was loaded", want)
		}
		check(os.WriteFile(c.Path(), good, 0o600))
		c.Reload()
		wantError(t, c.Problem(), "")
	}
}

func TestExpiryAndRenewal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDirectory(t, n1)
		server := must(Load(d.File(n1)))
		renewed := must(d.Issue(Request{Identity: n2, Validity: time.Hour}))
		neglected := must(Load(d.File(n2)))
		go server.Watch(t.Context())
		go renewed.Watch(t.Context())
		before := must(connect(renewed, server, n1, nil))
		expiring := must(connect(neglected, server, n1, nil))
		inbound := must(connect(server, renewed, n2, nil))
		<-time.After(44 * time.Minute)
		wantError(t, renewed.Problem(), "")
		<-time.After(2 * time.Minute)
		wantError(t, renewed.Problem(), "node/n2 expires at")

		must(d.Renew(0, n2))
		if !strings.Contains(string(must(os.ReadFile(d.path(issuedFile)))), "node/n2 "+neglected.Self().Serial()) {
			t.Error("the serial number of the replaced certificate is lost")
		}
		<-time.After(ReloadInterval + time.Second)
		wantError(t, renewed.Problem(), "")
		if isOpen(before) || !isOpen(inbound) || !isOpen(expiring) {
			t.Error("a renewal must close only the connections that the process dialed")
		}
		after := must(connect(renewed, server, n1, nil))
		<-time.After(15 * time.Minute)
		if isOpen(expiring) || isOpen(inbound) || !isOpen(after) {
			t.Error("an expiry must close only the connections with that certificate")
		}
	})
}

// Files of successive steps accept each other, a step can be repeated, and the last step locks the old CA out.
func TestRotation(t *testing.T) {
	d := newDirectory(t, n1)
	server, previous := must(Load(d.File(n1))), must(Load(d.File(n1)))
	var old *Credentials
	conn := must(connect(must(Load(d.File(n1))), server, n1, nil))
	for i, step := range []func() error{func() error { return d.AddCA(nil) }, d.SwitchCA, d.RemoveCA} {
		check(errors.Join(step(), step()))
		server.Reload()
		must(connect(previous, server, n1, nil))
		must(connect(server, previous, n1, nil))
		if previous = must(Load(d.File(n1))); i == 0 {
			old = previous
		}
		if open := isOpen(conn); open != (i < 2) {
			t.Errorf("after step %d, a connection with the first certificate is open: %v", i+1, open)
		}
	}
	_, err := connect(old, server, n1, nil)
	wantError(t, err, "unknown authority")
}

// A renewal cannot help when the CA has expired, so every error names the rotation, which does.
func TestExpiredCA(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDirectory(t, n1)
		<-time.After(CAValidity + time.Hour)
		_, err := Find(string(d))
		wantError(t, err, "the CA of operator/admin expired at 2009-12-29T00:00:00Z; replace it with the three steps of 'concordat cert rotate-ca'")
		_, err = d.Renew(0)
		wantError(t, err, "rotate-ca")
		check(errors.Join(d.AddCA(nil), d.SwitchCA(), d.RemoveCA()))
		must(connect(must(Find(string(d))), must(Load(d.File(n1))), n1, nil))
	})
}

// A server knows which of its peers lack a step of a rotation.
func TestLag(t *testing.T) {
	d := newDirectory(t, n1, seats)
	server, peer := must(Load(d.File(n1))), must(Load(d.File(seats)))
	lags := func() (text string) {
		defer must(connect(peer, server, n1, nil)).Close()
		defer server.conns.Clear() // no server reads here and notices the Close
		for _, trust := range server.Trusts() {
			if lag := must(Find(string(d))).Lag(trust); lag != "" {
				text += trust.String() + " " + lag
			}
		}
		return text
	}
	for _, step := range []struct {
		run  func() error
		want string
	}{
		{func() error { return d.AddCA(nil) }, "participant/seats does not trust the CA CN=Concordat CA"},
		{d.SwitchCA, "participant/seats has a certificate of another CA"},
		{d.RemoveCA, "participant/seats trusts a CA that"},
	} {
		check(step.run())
		server.Reload()
		if got := lags(); !strings.HasPrefix(got, step.want) || strings.Contains(got, "n1") {
			t.Errorf("got %q, want %q", got, step.want)
		}
		if peer.Reload(); lags() != "" {
			t.Errorf("after the reload: %s", lags())
		}
	}
}

// Servers that start together create one CA in a private directory, and a client finds it.
func TestOneMachine(t *testing.T) {
	t.Setenv(Variable, "")
	t.Setenv("XDG_CONFIG_HOME", "")
	t.Setenv("HOME", t.TempDir())
	_, err := Find("")
	wantError(t, err, "start a server")
	_, err = FindServer("", n1, nil, []string{"192.0.2.1:7101"})
	wantError(t, err, "may be another machine")

	servers := make([]*Credentials, 6)
	var starting sync.WaitGroup
	for i := range servers {
		starting.Go(func() {
			servers[i] = must(FindServer("", []Identity{n1, n2, seats}[i%3], []string{"127.0.0.1:1"}, nil))
		})
	}
	starting.Wait()
	for _, server := range servers {
		must(connect(must(Find("")), server, Identity{}, nil))
	}
	check(filepath.Walk(must(Locate("")), func(path string, info fs.FileInfo, err error) error {
		if err == nil && info.Mode().Perm()&0o077 != 0 {
			t.Errorf("%s has mode %v", path, info.Mode())
		}
		return err
	}))
	if again := must(FindServer("", n1, []string{"localhost:1"}, nil)).Self().Serial(); again != servers[0].Self().Serial() || again != servers[3].Self().Serial() {
		t.Error("a usable certificate was issued again")
	}
	check(must(FindServer("", n1, []string{"127.0.0.9:1"}, nil)).Self().Certificate.VerifyHostname("127.0.0.9"))
}

// A directory of copied files, such as a mounted secret, never gets a CA of its own.
func TestDirectoryWithoutCA(t *testing.T) {
	d := newDirectory(t, n1)
	check(os.Remove(d.CAKeyFile()))
	must(FindServer(string(d), n1, []string{"other.example:1"}, nil))
	_, err := FindServer(string(d), n2, nil, nil)
	wantError(t, err, "concordat cert issue node n2")
	_, err = FindServer(t.TempDir(), n2, nil, []string{"192.0.2.1:7101"})
	wantError(t, err, "concordat cert issue node n2")
}

// A participant or a client has a valid certificate of the same cluster, but must never speak Raft.
func TestOnlyNodesSpeakRaft(t *testing.T) {
	ca := must(NewCA())
	node, other := must(ca.Issue(Request{Identity: n1})), must(ca.Issue(Request{Identity: seats}))
	for _, nodeDials := range []bool{true, false} {
		l := bufconn.Listen(1 << 16)
		dialed := make(chan net.Conn)
		go func() { dialed <- must(l.Dial()) }()
		accepted := must(l.Accept())
		otherEnd := <-dialed

		go func() {
			_, _, _ = other.SecureRaft(otherEnd, !nodeDials)
			_ = otherEnd.Close()
		}()
		_, _, err := node.SecureRaft(accepted, nodeDials)
		wantError(t, err, "names participant/seats, not a node")
	}
}

// A process that ran with the certificate of another would get that one's rights.
func TestServerNeedsItsOwnCredentials(t *testing.T) {
	d := newDirectory(t, n1)
	_, err := FindServer(d.File(n1), n2, nil, nil)
	wantError(t, err, "names node/n1, but this process is node/n2")
}

// A step out of order would lock processes out, or keep trusting the CA that is being replaced.
func TestRotationKeepsItsOrder(t *testing.T) {
	d := newDirectory(t, n1)
	wantError(t, d.SwitchCA(), "there is no new CA")
	check(d.AddCA(nil))
	wantError(t, d.AddCA(must(newCA(must(d.CA()).domain()))), "another CA was added")
	wantError(t, d.RemoveCA(), "still in use")
	check(d.SwitchCA())
	wantError(t, d.AddCA(nil), "not finished")
}

// A client's certificate with a host name could pass for a server where only host names are checked.
func TestIssueChecksTheRequest(t *testing.T) {
	ca := must(NewCA())
	for want, r := range map[string]Request{
		"except for a node": {Identity: Admin, Hosts: []string{"example.com"}},
		"without a port":    {Identity: n1, Hosts: []string{"example.com:1"}},
		"a-z0-9-":           {Identity: Participant.Named("Seats")},
		"role":              {Identity: Role("root").Named("a")},
		"name":              {Identity: Client.Named("x/operator/admin")},
	} {
		_, err := ca.Issue(r)
		wantError(t, err, want)
	}
}

func TestSigningKeysStay(t *testing.T) {
	d := newDirectory(t)
	if first, second := must(d.SigningKeys()), must(d.SigningKeys()); first != second {
		t.Error("the second call has replaced the keys")
	}
}

// An error about a missing file would show the private key.
func TestCredentialsInPlaceOfAPathAreNotShown(t *testing.T) {
	_, err := Load(string(must(must(NewCA()).Issue(Request{Identity: n1})).PEM()))
	wantError(t, err, "looks like a secret")
}
