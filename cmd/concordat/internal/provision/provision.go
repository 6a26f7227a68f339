// Package provision creates the credentials and configuration files of nodes that run on separate machines.
package provision

import (
	"cmp"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/rpc/auth"
)

// Cluster creates dir with the files of all nodes and of the operator admin. If ca is nil, it creates a CA.
func Cluster(dir auth.Directory, ca *auth.CA, nodes []auth.Request) error {
	if err := dir.CreateWith(ca); err != nil {
		return err
	}
	if _, err := dir.SigningKeys(); err != nil {
		return err
	}

	var peers, addresses []string
	for _, n := range nodes {
		peers = append(peers, n.Name+"="+net.JoinHostPort(n.Hosts[0], "7101"))
		addresses = append(addresses, net.JoinHostPort(n.Hosts[0], "7001"))
	}

	for _, n := range nodes {
		if _, err := dir.Issue(n); err != nil {
			return err
		}
		if _, err := WriteNodeConfig(dir, n, fmt.Sprintf("peers: %q\n", strings.Join(peers, ","))); err != nil {
			return err
		}
	}
	return datadir.ReplaceFile(filepath.Join(string(dir), "admin.yaml"), fmt.Appendf(nil, "nodes: %q\ncredentials: .\n", strings.Join(addresses, ",")))
}

// ParseNodes parses entries of the form ID=host. The host is the first of a request's hosts.
func ParseNodes(list []string) (nodes []auth.Request, err error) {
	if len(list) == 0 || len(list) > 9 {
		return nil, fmt.Errorf("must list between 1 and 9 nodes as ID=host, got %d", len(list))
	}
	for _, text := range list {
		id, host, found := strings.Cut(text, "=")
		if !found {
			return nil, fmt.Errorf("each entry must be ID=host, got %q", text)
		}
		r := auth.Request{Identity: auth.Node.Named(id), Hosts: slices.Concat(WithKubernetesNames(host), auth.LoopbackHosts)}
		if err := r.Validate(); err != nil {
			return nil, err
		}
		if slices.ContainsFunc(nodes, func(n auth.Request) bool { return n.Name == id || n.Hosts[0] == host }) {
			return nil, fmt.Errorf("ids and hosts must be unique, but %s repeats one", text)
		}
		nodes = append(nodes, r)
	}
	return nodes, nil
}

// podName matches the DNS name of a StatefulSet's pod: POD.SERVICE.NAMESPACE.svc, and perhaps the cluster's domain.
var podName = regexp.MustCompile(`^([^.]+)\.([^.]+)\.([^.]+)\.svc(\..+)?$`)

// WithKubernetesNames returns hosts, followed by the other names under which Kubernetes resolves the pods among them
// and their Service. A client that verifies host names may use any of these.
func WithKubernetesNames(hosts ...string) []string {
	all := slices.Clone(hosts)
	for _, host := range hosts {
		parts := podName.FindStringSubmatch(host)
		if parts == nil {
			continue
		}
		pod := parts[1]
		service := parts[2]
		namespace := "." + parts[3]
		domain := cmp.Or(parts[4], ".cluster.local")
		for _, suffix := range []string{"", namespace, namespace + ".svc", namespace + ".svc" + domain} {
			all = append(all, pod+"."+service+suffix, service+suffix)
		}
	}
	return all
}

const nodeConfig = `id: %q
credentials: %q
listen: %q
raft-listen: %q
http-listen: %q
advertise: %q
http-advertise: %q
`

// WriteNodeConfig writes the configuration file of a node at its first host, followed by extra, unless the file exists.
func WriteNodeConfig(dir auth.Directory, n auth.Request, extra string) (path string, err error) {
	path = filepath.Join(string(dir), "node-"+n.Name+".yaml")
	if _, err := os.Stat(path); err == nil {
		return "", nil
	}
	// Listen on all interfaces: a machine may resolve its own name to loopback, or be behind NAT.
	host := n.Hosts[0]
	at := net.JoinHostPort
	bind := ""
	if IsLoopback(host) {
		bind = host
	}
	return path, datadir.ReplaceFile(path, fmt.Appendf(nil, nodeConfig+"%s", n.Name, filepath.Base(dir.File(n.Identity)),
		at(bind, "7001"), at(bind, "7101"), at(bind, "7201"), at(host, "7001"), at(host, "7201"), extra))
}

// IsLoopback reports whether host is reachable only from its own machine.
func IsLoopback(host string) bool { return host == "localhost" || net.ParseIP(host).IsLoopback() }
