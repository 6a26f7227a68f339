package auth

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// Variable is the environment variable that names what Load reads, or a Directory.
const Variable = "CONCORDAT_CREDENTIALS"

// InsecureWarning is what a server logs when it starts without credentials.
const InsecureWarning = "--insecure: TLS and access control are off; any process that can reach a port can read and change all data"

// content matches several lines, PEM, PEM in Base64 as in a Kubernetes Secret, and a token.
var content = regexp.MustCompile(`\n|-----BEGIN|LS0tLS1CRUdJT|\bcct_\w{30}`)

// CheckPath returns an error if path looks like the content of a file. Unlike the error from opening such a path, this
// one does not reveal the content.
func CheckPath(path string) error {
	if content.MatchString(path) {
		return errors.New("expected a path, but got what looks like a secret or the content of a file; write it to a file, and specify the path")
	}
	return nil
}

func variable() string { return strings.TrimSpace(os.Getenv(Variable)) }

// Locate returns path or, if that is empty, the value of Variable, or else the directory concordat in the user's
// configuration directory.
func Locate(path string) (string, error) {
	if path = cmp.Or(path, variable()); path != "" {
		return path, nil
	}
	config, err := os.UserConfigDir()
	if err != nil {
		return "", fmt.Errorf("no credentials: %w; set --credentials or %s", err, Variable)
	}
	return filepath.Join(config, "concordat"), nil
}

// Find returns the credentials of a client: those at Locate(path) or, if that is a Directory, the file of Admin. It
// fails if the certificate is not valid now. The error wraps fs.ErrNotExist if there is no such file.
func Find(path string) (*Credentials, error) {
	path, err := Locate(path)
	if err != nil {
		return nil, err
	}
	if isDirectory(path) && !isSecret(path) {
		path = Directory(path).File(Admin)
	}
	c, err := Load(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%w; set --credentials or %s to a file from 'concordat cert issue', or start a server as this user", err, Variable)
	} else if err != nil {
		return nil, err
	}
	return c, c.check()
}

// FindServer returns the credentials of a node or participant from Locate(path). A file must name id. In a
// Directory, FindServer creates the CA if there is none. It issues the certificate if it is missing, expires soon, or
// lacks the host of one of the server's own addresses (host:port).
//
// The default directory serves a cluster on one machine. FindServer uses it, or creates a CA, only if all nodes have
// loopback addresses, since each machine would otherwise create a CA of its own.
func FindServer(path string, id Identity, own, nodes []string) (*Credentials, error) {
	if err := id.Validate(); err != nil {
		return nil, err
	}
	automatic := cmp.Or(path, variable()) == ""
	remote := slices.IndexFunc(nodes, isRemote)
	if automatic && remote >= 0 {
		return nil, fmt.Errorf("--credentials: required because %s may be another machine; create the file of %s with "+
			"'concordat init' or 'concordat cert issue', or turn TLS off with --insecure", nodes[remote], id)
	}
	path, err := Locate(path)
	if err != nil {
		return nil, err
	}
	if d := Directory(path); (automatic || isDirectory(path)) && !isSecret(path) {
		if err := d.ensure(Request{Identity: id, Hosts: hostsOf(own)}, remote < 0); err != nil {
			return nil, fmt.Errorf("credentials: %w", err)
		}
		path = d.File(id)
	}
	c, err := Load(path)
	if err != nil {
		return nil, err
	}
	if got := c.Self().Identity; got != id {
		return nil, fmt.Errorf("credentials %s: the certificate names %s, but this process is %s; get one for %s, as with '%s'",
			path, got, id, uriOf(c.Self().Domain()+"/"+id.String()), id.IssueCommand())
	}
	return c, c.check()
}

// ensure issues a certificate unless the existing one satisfies r or the directory has no CA to replace it.
func (d Directory) ensure(r Request, mayCreateCA bool) error {
	if old, err := Load(d.File(r.Identity)); err == nil && (old.satisfies(r) || !d.HasCA()) {
		return nil // without the lock, because the directory may be read-only
	}
	if issued, _ := d.List(); !d.HasCA() && (len(issued) > 0 || !mayCreateCA) {
		return fmt.Errorf("%s has no CA and no valid file for %s; run '%s' where the CA is, and copy the file", d, r.Identity, r.IssueCommand())
	}
	if err := d.Create(); err != nil {
		return err
	}
	return d.withCA(func(ca *CA) error {
		if old, err := Load(d.File(r.Identity)); err == nil && old.satisfies(r) {
			return nil
		}
		_, err := d.issue(ca, r)
		return err
	})
}

func (c *Credentials) satisfies(r Request) bool {
	return !c.expiresSoon() && !slices.ContainsFunc(r.Hosts, func(host string) bool { return c.Self().Certificate.VerifyHostname(host) != nil })
}

// hostsOf returns the hosts under which clients reach the given addresses.
func hostsOf(addresses []string) (hosts []string) {
	for _, address := range addresses {
		host, _, err := net.SplitHostPort(address)
		switch ip := net.ParseIP(host); {
		case err != nil:
		case host == "", ip.IsUnspecified(), slices.Contains(LoopbackHosts, host):
			hosts = append(hosts, LoopbackHosts...)
		case ip != nil, hostName.MatchString(host):
			hosts = append(hosts, host)
		}
	}
	return hosts
}

// LoopbackHosts are the names under which a machine reaches itself.
var LoopbackHosts = []string{"localhost", "127.0.0.1", "::1"}

func isRemote(address string) bool {
	host, _, err := net.SplitHostPort(address)
	return err == nil && host != "localhost" && !net.ParseIP(host).IsLoopback()
}

func isDirectory(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}
