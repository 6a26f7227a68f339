package cluster

import (
	"cmp"
	"net/url"
	"os"
	"strings"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// Config specifies how to reach the cluster. See concordat.Config for the fields.
type Config struct {
	Nodes                  []string
	Credentials, Token, CA string
	Tracer                 wire.Tracer // must not be nil
}

// resolve fills the empty fields from the environment, and checks the nodes and the token. See
// sdk/testdata/variables.json for test vectors.
func (c Config) resolve() (Config, error) {
	variable := func(name string) string { return strings.TrimSpace(os.Getenv(name)) }
	if len(c.Nodes) == 0 {
		c.Nodes = []string{variable("CONCORDAT_HTTP_NODES")}
	}
	c.Token = wire.TrimSecret(c.Token)
	if c.Credentials == "" {
		c.Credentials = variable("CONCORDAT_CREDENTIALS")
		c.Token = cmp.Or(c.Token, wire.TrimSecret(os.Getenv("CONCORDAT_TOKEN")))
	}
	c.CA = cmp.Or(c.CA, variable("CONCORDAT_CA"))

	c.Nodes = strings.Fields(strings.ReplaceAll(strings.Join(c.Nodes, " "), ",", " "))
	if len(c.Nodes) == 0 {
		return c, wire.Errorf("client-not-configured", "concordat: the client has no nodes; set Config.Nodes or CONCORDAT_HTTP_NODES, which 'concordat dev' prints")
	}
	if strings.ContainsFunc(c.Token, func(r rune) bool { return r < '!' || r > '~' }) {
		return c, wire.Errorf("client-not-configured", "concordat: the token must be one word of printable ASCII characters")
	}

	for i, node := range c.Nodes {
		u, err := url.Parse(node)
		switch public, _, hasQuery := strings.Cut(node, "?"); {
		case hasQuery: // the query may contain a secret, and error messages quote the URL
			return c, wire.Errorf("client-not-configured", "concordat: remove the query string from the URL of the node %s", public)
		case err != nil || u.Hostname() == "" || u.Scheme != "https" && u.Scheme != "http":
			return c, wire.Errorf("client-not-configured", "concordat: the node %q is not a URL such as https://HOST:7201", node)
		case u.Scheme == "http" && c.Token != "":
			return c, wire.Errorf("client-not-configured", "concordat: %s would receive the token without encryption; use https://, or remove the token", node)
		}
		c.Nodes[i] = strings.TrimRight(u.String(), "/")
	}
	return c, nil
}
