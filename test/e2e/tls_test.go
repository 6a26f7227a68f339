package e2e

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// TestSeveralMachines runs "Without systemd" of docs/operate/deploy.md. Each server gets only the files that the text names.
func TestSeveralMachines(t *testing.T) {
	t.Parallel()
	output := runShell(t, t.TempDir(), []string{
		"10.0.0.", cluster.Network(t),
		"concordat init", "cd; PATH=" + cluster.Program("") + ":$PATH; concordat init",
		"concordat server --config node-n1", "cp concordat-cluster/node-* .; concordat server --config node-n1",
		"concordat agent kv", "cp concordat-cluster/participant-seats.pem .; CONCORDAT_CONFIG= concordat agent kv",
	}, "docs/operate/deploy.md")
	expectAll(t, output, `"cluster_id"`)
}

// TestOwnCA runs the commands of docs/examples/own-ca/README.md.
func TestOwnCA(t *testing.T) {
	t.Parallel()
	output := runShell(t, t.TempDir(), []string{
		"127.0.0.1:7", cluster.Network(t) + "1:7",
		"mkdir pki", "cd; PATH=" + cluster.Program("") + ":$PATH; mkdir pki",
	}, "docs/examples/own-ca/README.md")
	expectAll(t, output, "of operator/bob is revoked; check")
}

// The owner of a revoked certificate learns that, also while another node is down.
func TestRejectionIsExplained(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, localcluster.Config{Nodes: 1, Participants: []string{"seats"}})
	ctx := cluster.Within(t, cluster.Patience)
	node := c.Nodes[0]
	ann, err := c.Credentials.Issue(auth.Request{Identity: auth.Operator.Named("ann")})
	must(t, err)
	for _, id := range []string{"operator/ann", "participant/seats"} {
		_, err = c.Client.Revoke(ctx, &pb.Revocation{Identity: id})
		must(t, err)
	}
	const want = "of operator/ann is revoked"
	for _, line := range []string{"tx list", "tx watch", "cluster status", "doctor"} {
		expectFailure(t, 1, append(strings.Fields(line), "--nodes", node.RPC, "--credentials", ann.Path()), want)
	}
	withDead := []string{node.RPC, "127.0.0.1:1"}
	expectFailure(t, 1, []string{"cluster", "status", "--nodes", strings.Join(withDead, ","), "--credentials", ann.Path()}, want)
	client := newClient(t, withDead, rpc.WithCredentials(ann))
	eventually.True(t, "a call lasts long enough for a handshake", func() bool {
		_, err := client.Status(cluster.Within(t, time.Second), "")
		return rpc.ReasonOf(err) == rpc.ReasonUnauthenticated && strings.Contains(err.Error(), want)
	})
	expectAll(t, fmt.Sprint(submitOverHTTP(ann, c.URL(node), "{}")), "401", want)
	eventually.True(t, "the participant logs the reason", func() bool {
		return strings.Contains(string(readFile(t, c.Participants["seats"].Log)), "of participant/seats is revoked")
	})
}

// Before the second step of a rotation, doctor names the processes that lack the first.
func TestDoctorNamesWhoIsBehind(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, localcluster.Config{Nodes: 1, Participants: []string{"seats"}})
	dir := auth.Directory(t.TempDir())
	n1 := auth.Node.Named("n1")
	shop := auth.Client.Named("shop")
	must(t, os.CopyFS(string(dir), os.DirFS(string(c.Credentials))))
	_, err := dir.Issue(auth.Request{Identity: shop})
	must(t, errors.Join(err, os.Remove(dir.File(shop)), dir.AddCA(nil)))
	writeFile(t, c.Credentials.File(n1), readFile(t, dir.File(n1)))
	must(t, c.Nodes[0].Signal(syscall.SIGHUP))
	eventually.True(t, "doctor names seats and shop, but not n1", func() bool {
		_, stdout, _ := command(t, "concordat", "doctor", "--nodes", c.Nodes[0].RPC, "--credentials", string(dir))
		return strings.Contains(stdout, "participant/seats, CA: does not trust") && strings.Contains(stdout, "client/shop, CA: was not checked") &&
			!strings.Contains(stdout, "node/n1, CA")
	})
}

// submitOverHTTP submits once, over a new connection like curl, and does not retry.
func submitOverHTTP(creds *auth.Credentials, url, body string) error {
	c := http.Client{Transport: &http.Transport{TLSClientConfig: creds.TLSConfig(), DisableKeepAlives: true}}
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
	c := startAudited(t, localcluster.Config{ServerArgs: []string{"--wan"}})
	c.Reachable(2)
	creds, err := c.Admin()
	must(t, err)
	c.Client = newClient(t, c.Addresses(), rpc.WithCredentials(creds))
	load := startLoad(t, 8, func(i int) { // three callers use HTTP, one at each node
		if i >= len(c.Nodes) {
			c.submit(c.Client)
		} else if err := submitOverHTTP(creds, c.URL(c.Nodes[i]), cluster.Body("", c.branches()...)); err != nil {
			t.Errorf("HTTP: %v", err)
		}
	})
	var old *auth.Credentials // signed by the old CA, and trusts both
	for i, step := range []string{"renew", "rotate-ca add", "rotate-ca switch", "rotate-ca remove"} {
		outputOf(t, append(strings.Fields("cert "+step), "--credentials", string(c.Credentials))...)
		creds.Reload()
		if step == "rotate-ca add" {
			old, err = c.Admin()
			must(t, err)
		}
		for _, p := range c.Processes() {
			must(t, p.Signal(syscall.SIGHUP))
			eventually.True(t, p.Name+" reloads after "+step, func() bool {
				return strings.Count(string(readFile(t, p.Log)), "credentials reloaded") > i
			})
			load.awaitProgress()
		}
	}
	load.stop()
	c.audit()
	if submitOverHTTP(old, c.URL(c.Nodes[0]), cluster.Body("", cluster.Branch("seats", `{"op":"get","key":"k"}`))) == nil {
		t.Error("a certificate of the old CA is still accepted")
	}
}

// A node and a participant keep serving when their files are damaged, and raise an alert until the files are replaced.
func TestDamagedCredentials(t *testing.T) {
	t.Parallel()
	metrics := cluster.Network(t) + "1:7401"
	c := cluster.Start(t, localcluster.Config{Nodes: 1, Participants: []string{"seats"}, ParticipantArgs: []string{"--metrics-listen", metrics}})
	reload := func(failed int) {
		for i, url := range []string{c.URL(c.Nodes[0]), "https://" + metrics} {
			must(t, c.Processes()[i].Signal(syscall.SIGHUP))
			eventually.True(t, "the metric of "+url+" changes", func() bool {
				return strings.Contains(cluster.Request(t.Context(), "GET", url+"/metrics", nil, "").Body, fmt.Sprint("\nconcordat_certificate_reload_failed ", failed))
			})
		}
		eventually.True(t, "doctor reports the alerts", func() bool {
			status, stdout, _ := command(t, "concordat", "doctor", "--nodes", c.Nodes[0].RPC)
			return status == 0 && strings.Count(stdout, "node/n1, certificate") == failed && strings.Count(stdout, "seats needs new credentials") == failed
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
		writeFile(t, path, data)
	}
	reload(0)
	eventually.True(t, "the error names --insecure", func() bool { // the command does not retry
		status, _, stderr := command(t, "concordat", "cluster", "status", "--insecure", "--nodes", c.Nodes[0].RPC)
		return status == 4 && strings.Contains(stderr, "--insecure")
	})
}

func TestInsecureSaysSo(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, localcluster.Config{Nodes: 1, Participants: []string{"seats"}, Insecure: true})
	for _, p := range c.Processes() {
		expectAll(t, string(readFile(t, p.Log)), auth.InsecureWarning)
	}
	eventually.True(t, "doctor warns", func() bool { // it does not retry
		_, stdout, _ := command(t, "concordat", "doctor", "--insecure", "--nodes", c.Nodes[0].RPC)
		return strings.Contains(stdout, auth.InsecureWarning)
	})
	expectFailure(t, 1, []string{"tx", "get", "x", "--nodes", c.Nodes[0].RPC}, "does not use TLS")
}
