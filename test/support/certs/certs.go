// Package certs gives a test binary one CA. It is not public: its API may change in any release. Clients, servers and
// child processes find it through the environment, so they trust each other and leave the user's configuration
// directory alone.
package certs

import (
	"context"
	"crypto/tls"
	"net"
	"net/http"
	"os"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
)

// Setup creates the CA and makes http.DefaultClient an operator. TestMain calls it first, unless it uses
// cluster.Main, and calls remove at the end.
func Setup() (remove func()) {
	dir, err := os.MkdirTemp("", "concordat-certs-")
	must(err)
	must(os.Setenv(auth.Variable, dir))
	must(Directory().Create())
	http.DefaultTransport.(*http.Transport).TLSClientConfig = TLSConfig()
	return func() { _ = os.RemoveAll(dir) }
}

// Directory returns the directory of the CA.
func Directory() auth.Directory { return auth.Directory(os.Getenv(auth.Variable)) }

// CopyCA creates another directory with the same CA. Clusters need one each, because their nodes have equal ids.
func CopyCA(to auth.Directory) {
	key, err := os.ReadFile(Directory().CAKeyFile())
	must(err)
	must(os.MkdirAll(string(to), 0o700))
	must(os.WriteFile(to.CAKeyFile(), key, 0o600))
}

// For returns new credentials that exist only in memory.
func For(id auth.Identity, hosts ...string) *auth.Credentials {
	ca, err := Directory().CA()
	must(err)
	c, err := ca.Issue(auth.Request{Identity: id, Hosts: hosts})
	must(err)
	return c
}

// TLSConfig returns the configuration of an operator's HTTPS client.
func TLSConfig() *tls.Config {
	c, err := auth.Load(Directory().File(auth.Admin))
	must(err)
	return c.TLSConfig()
}

// Dial connects to any node or participant with the identity as.
func Dial(address string, as auth.Identity) (*rpc.Conn, error) {
	return rpc.Dial(address, rpc.WithCredentials(For(as)), rpc.WithPeer(auth.Identity{}), NoDialTimeout())
}

// NoDialTimeout is for connections whose calls a test does not retry. A loopback dial succeeds or fails at once,
// so its timeout could only expire because the test process waited for a processor.
func NoDialTimeout() rpc.DialOption {
	return rpc.WithDialer(func(_ context.Context, address string) (net.Conn, error) { return net.Dial("tcp", address) })
}

func must(err error) {
	if err != nil {
		panic(err)
	}
}
