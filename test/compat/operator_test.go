package compat

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/skip"
)

// deployment is the directory in which an operator runs a program. Its one node has an address of its own, in place of
// the one in the configuration files.
type deployment struct {
	t                  *testing.T
	program, dir, host string
}

func newDeployment(t *testing.T, program string) *deployment {
	return &deployment{t: t, program: program, dir: t.TempDir(), host: cluster.Network(t) + "1"}
}

func (d *deployment) path(name string) string { return filepath.Join(d.dir, name) }

func (d *deployment) read(name string) []byte { return read(d.t, d.path(name)) }

func (d *deployment) write(name, content string) {
	must(d.t, os.WriteFile(d.path(name), []byte(content), 0o600))
}

// try runs the program with the words of line, followed by more. It returns the standard output, and after a failure
// the standard error too.
func (d *deployment) try(line string, more ...string) (string, error) {
	cmd := exec.CommandContext(d.t.Context(), d.program, append(strings.Fields(line), more...)...)
	cmd.Dir = d.dir
	cmd.Env = append(os.Environ(), "CONCORDAT_CREDENTIALS=", "CONCORDAT_NODES=")
	if !strings.HasPrefix(line, "config ") && !strings.Contains(line, "--config ") {
		cmd.Env = append(cmd.Env, "CONCORDAT_CREDENTIALS=ca", "CONCORDAT_NODES="+d.host+":7001")
	}
	var stderr strings.Builder
	cmd.Stderr = &stderr

	out, err := cmd.Output()
	if err != nil {
		return string(out) + stderr.String(), fmt.Errorf("concordat %s: %w\n%s%s", line, err, out, &stderr)
	}
	return string(out), nil
}

func (d *deployment) run(line string, more ...string) string {
	d.t.Helper()
	out, err := d.try(line, more...)
	must(d.t, err)
	return out
}

// await repeats a command until it succeeds.
func (d *deployment) await(line string, more ...string) {
	d.t.Helper()
	eventually.NoError(d.t, func() error {
		_, err := d.try(line, more...)
		return err
	})
}

func (d *deployment) startNode(flags ...string) *localcluster.Process {
	args := []string{"server", "--config", "ca/node-n1.yaml", "--data-dir", "n1", "--peers", "n1=" + d.host + ":7101"}
	for flag, port := range map[string]string{"listen": "7001", "advertise": "7001", "raft-listen": "7101", "http-listen": "7201", "http-advertise": "7201"} {
		args = append(args, "--"+flag, d.host+":"+port)
	}

	node := localcluster.NewProcess("n1", d.program, d.dir, append(args, flags...), []string{"CONCORDAT_CREDENTIALS="})
	node.Configure = func(cmd *exec.Cmd) { cmd.Dir = d.dir }
	must(d.t, node.Start())
	d.t.Cleanup(func() {
		_ = node.Kill() // it may have been killed before
		if log, err := os.ReadFile(node.Log); err == nil && d.t.Failed() {
			d.t.Logf("%s", log)
		}
	})
	return node
}

// startDatabase sets up the participant seats in a new server, and lists it for the nodes in databases.yaml and for a
// dump in readers.yaml. It returns the administrator's DSN.
func (d *deployment) startDatabase() (adminDSN string) {
	server, err := dbserver.StartPostgres(nil)
	skip.IfMissing(d.t, err)
	d.t.Cleanup(func() { must(d.t, server.Close()) })
	name, err := server.NewEmptyDatabase(d.t.Context())
	must(d.t, err)

	adminDSN = server.AdminDSN(name)
	d.write("agent.password", server.Password())
	d.write("setup.yaml", fmt.Sprintf("admin-dsn: %q\n", adminDSN))
	d.run("database setup --config setup.yaml --participant seats --agent-user agent --agent-password-file agent.password --app-user " + name)
	d.write("databases.yaml", fmt.Sprintf("seats: {postgres: %q, allow-sql: true}\n", server.DSN("agent", name)))
	d.write("readers.yaml", fmt.Sprintf("seats: {postgres: %q}\n", adminDSN))
	return adminDSN
}

func (d *deployment) commitAsShop(id string) {
	d.t.Helper()
	d.await("tx submit --credentials ca/client-shop.pem --id "+id, "--branch", `seats={"statements":[{"sql":"SELECT 1"}]}`)
}

// statusWithToken returns the HTTP status of a request that has a bearer token.
func (d *deployment) statusWithToken(secret string) int {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(d.read("ca/ca.pem"))
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots, ServerName: "node.concordat.internal"}}
	defer transport.CloseIdleConnections()

	request, err := http.NewRequestWithContext(d.t.Context(), http.MethodGet, "https://"+d.host+":7201/metrics", nil)
	must(d.t, err)
	request.Header.Set("Authorization", "Bearer "+secret)
	response, err := transport.RoundTrip(request)
	must(d.t, err)
	must(d.t, response.Body.Close())
	return response.StatusCode
}
