package e2e

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/cluster"
)

// TestSeveralMachines runs the commands of docs/security.md. Each server gets only the files that the text names.
func TestSeveralMachines(t *testing.T) {
	t.Parallel()
	output := runShell(t, t.TempDir(), []string{
		"10.0.0.", cluster.Network(t),
		"concordat init", "cd; PATH=" + cluster.Program("") + ":$PATH; concordat init",
		"concordat server --config node-n1", "cp concordat-cluster/node-* .; concordat server --config node-n1",
		"concordat participant kv", "cp concordat-cluster/participant-seats.pem .; CONCORDAT_CONFIG= concordat participant kv",
	}, "docs/security.md")
	expectAll(t, output, `"cluster_id"`)
}

// submitOverHTTP submits once, over a new connection like curl, and does not retry.
func submitOverHTTP(creds *auth.Credentials, url, body string) error {
	config := creds.TLSConfig()
	// By default, Go withholds a certificate whose CA the server does not list.
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &config.Certificates[0], nil }
	c := http.Client{Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}}
	resp, err := c.Post(url+"/v1/transactions", "application/json", strings.NewReader(body))
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if text, err := io.ReadAll(resp.Body); !strings.Contains(string(text), `"outcome":"COMMIT"`) {
		return fmt.Errorf("%s: %s, %v", resp.Status, text, err)
	}
	return nil
}

// All certificates and then the CA are replaced, one process at a time, and no call fails.
func TestRotationUnderLoad(t *testing.T) {
	c := cluster.Start(t, local.Config{Participants: []string{"seats", "payments"}, ServerArgs: []string{"--wan"}})
	c.Reachable(2)
	creds, err := c.Admin()
	must(t, err)
	cl, err := client.New(c.Addresses(), rpc.WithCredentials(creds))
	must(t, err)
	defer cl.Close()

	var calls atomic.Int64
	var callers sync.WaitGroup
	running, stop := context.WithCancel(t.Context())
	defer callers.Wait()
	defer stop()
	for i := range 8 { // three over HTTP, one at each node
		callers.Go(func() {
			for n := 0; running.Err() == nil; n++ {
				op := fmt.Sprintf(`{"op":"put","key":"%d/%d","value":1}`, i, n)
				branches := []*pb.Branch{cluster.Branch("seats", op), cluster.Branch("payments", op)}
				if i < len(c.Nodes) {
					if err := submitOverHTTP(creds, c.URL(c.Nodes[i]), cluster.Body("", branches...)); err != nil {
						t.Errorf("HTTP: %v", err)
					}
				} else if r, err := cl.SubmitProto(t.Context(), &pb.SubmitRequest{Branches: branches}); r.GetOutcome() != pb.Outcome_COMMIT {
					t.Errorf("gRPC: %v, %v", r, err)
				}
				calls.Add(1)
			}
		})
	}
	var old *auth.Credentials // signed by the old CA, and trusts both
	for i, step := range []string{"renew", "rotate-ca add", "rotate-ca switch", "rotate-ca remove"} {
		certCommand(t, c, step)
		creds.Reload()
		if step == "rotate-ca add" {
			old, err = c.Admin()
			must(t, err)
		}
		for _, p := range c.Processes() {
			must(t, p.Signal(syscall.SIGHUP))
			cluster.Eventually(t, cluster.Patience, p.Name+" reloads after "+step, func() bool {
				return strings.Count(string(readFile(t, p.Log)), "credentials reloaded") > i
			})
			before := calls.Load()
			cluster.Eventually(t, cluster.Patience, "the load continues", func() bool { return calls.Load() > before+50 })
		}
	}
	stop()
	callers.Wait()
	t.Logf("%d calls", calls.Load())
	c.Client = cl
	c.Settled(cluster.Patience)
	if n := len(c.Scan("seats", "")); n != int(calls.Load()) {
		t.Errorf("%d keys after %d calls", n, calls.Load())
	}
	if submitOverHTTP(old, c.URL(c.Nodes[0]), cluster.Body("", cluster.Branch("seats", `{"op":"get","key":"k"}`))) == nil {
		t.Error("a certificate of the old CA is still accepted")
	}
}

func certCommand(t *testing.T, c *cluster.Cluster, args string) {
	t.Helper()
	if status, _, stderr := command(t, "concordat", append(strings.Fields("cert "+args), "--credentials", string(c.Credentials))...); status != 0 {
		t.Fatal(stderr)
	}
}

// A node and a participant keep serving when their files are damaged, and raise an alert until the files are replaced.
func TestDamagedCredentials(t *testing.T) {
	t.Parallel()
	metrics := cluster.Network(t) + "1:7401"
	c := cluster.Start(t, local.Config{Nodes: 1, Participants: []string{"seats"}, ParticipantArgs: []string{"--metrics-listen", metrics}})
	reload := func(failed int) {
		for i, url := range []string{c.URL(c.Nodes[0]), "https://" + metrics} {
			must(t, c.Processes()[i].Signal(syscall.SIGHUP))
			cluster.Eventually(t, cluster.Patience, "the metric of "+url+" changes", func() bool {
				return strings.Contains(cluster.Request(t.Context(), "GET", url+"/metrics", nil, "").Body, fmt.Sprint("\nconcordat_certificate_reload_failed ", failed))
			})
		}
		cluster.Eventually(t, cluster.Patience, "doctor reports the alerts", func() bool {
			status, stdout, _ := command(t, "concordat", "doctor", "--nodes", c.Nodes[0].RPC)
			return status == 0 && strings.Count(stdout, "certificate node/n1") == failed && strings.Count(stdout, "seats needs new credentials") == failed
		})
	}
	files := map[string][]byte{}
	for _, id := range []auth.Identity{auth.Node.Named("n1"), auth.Participant.Named("seats")} {
		path := c.Credentials.File(id)
		files[path] = readFile(t, path)
		must(t, os.Truncate(path, 100))
	}
	reload(1)
	for path, data := range files {
		must(t, os.WriteFile(path, data, 0o600))
	}
	reload(0)
	expectFailure(t, 4, []string{"cluster", "status", "--insecure", "--nodes", c.Nodes[0].RPC}, "--insecure")
}

func TestInsecureSaysSo(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, local.Config{Nodes: 1, Participants: []string{"seats"}, Insecure: true})
	for _, p := range c.Processes() {
		expectAll(t, string(readFile(t, p.Log)), auth.InsecureWarning)
	}
	_, stdout, _ := command(t, "concordat", "doctor", "--insecure", "--nodes", c.Nodes[0].RPC)
	expectAll(t, stdout, auth.InsecureWarning)
	expectFailure(t, 1, []string{"tx", "get", "x", "--nodes", c.Nodes[0].RPC}, "does not use TLS")
}
