package security

import (
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

const (
	password = "hunter2"
	webhook  = "http://ann:" + password + "@127.0.0.1:1/"
)

// commandLine returns what ps shows of p.
func commandLine(p *localcluster.Process) string {
	return string(must(os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", p.PID()))))
}

func TestPasswordOnTheCommandLine(t *testing.T) {
	inBothModes(t, func(t *testing.T, cfg localcluster.Config) {
		cfg.Nodes = 1
		cfg.ServerArgs = []string{"--alert-webhook", webhook}
		if cfg.Insecure {
			if line := commandLine(cluster.Start(t, cfg).Nodes[0].Process); !strings.Contains(line, password) {
				t.Errorf("the command line is %q", line)
			}
			return
		}
		args := cluster.Plan(t, cfg).Nodes[0].Args()
		out, err := exec.CommandContext(cluster.Within(t, cluster.Patience), cluster.Program("concordat"), args...).CombinedOutput()
		if err == nil || !strings.Contains(string(out), "set CONCORDAT_ALERT_WEBHOOK") {
			t.Errorf("%v: %s", err, out)
		}
	})
}

// Other users cannot open the data or the keys. Logs and data contain no secret, and a client cannot forge a log line.
func TestFilesAndLogs(t *testing.T) {
	t.Parallel()
	c := newTarget(t, localcluster.Config{Nodes: 1, Env: []string{"CONCORDAT_ALERT_WEBHOOK=" + webhook, "CONCORDAT_LOG_LEVEL=trace", "CONCORDAT_ALERT_AFTER=10ms"}})
	node := c.Nodes[0]
	seats := c.Participants["seats"]
	token := must(c.Client.CreateToken(c.ctx(), &pb.CreateTokenRequest{Identity: "operator/ann"})).GetSecret()
	must(c.Client.Revoke(c.ctx(), &pb.Revocation{Identity: "operator/eve"})) // causes a snapshot
	const injected = `x\nFORGED \u001b[2J`
	for _, bearer := range []string{token + "x", token} {
		for path, body := range map[string]string{
			"/v1/transactions/x:abort": `{"message": "` + injected + `"}`,
			"/v1/participants":         `{"name": "a", "endpoints": ["` + injected + `:1"]}`,
		} {
			r := cluster.Request(c.ctx(), "POST", c.URL(node)+path, http.Header{"Authorization": {"Bearer " + bearer}}, body)
			if r.Err != nil || (r.Status == http.StatusUnauthorized) == (bearer == token) {
				t.Errorf("%s: %+v", path, r)
			}
		}
	}
	c.Kill(seats.Process)
	go c.Client.Submit(c.ctx(), &pb.SubmitRequest{Branches: []*pb.Branch{read}}) // waits for seats, which raises an alert
	eventually.True(t, "the log reports that the webhook failed", func() bool {
		return strings.Contains(string(must(os.ReadFile(node.Log))), "webhook")
	})
	shown := commandLine(node.Process) + string(must(os.ReadFile(node.Log)))
	for _, command := range [][]string{{"audit"}, {"tx", "get", "x"}, {"tx", "explain", "x"}} {
		shown += string(must(exec.Command(cluster.Program("concordat"), append(command, "--nodes", node.RPC)...).Output()))
	}
	secrets := []string{password, token[len(token)-16:]}
	for _, text := range append(secrets, "PRIVATE KEY", "\nFORGED", "\x1b") {
		if strings.Contains(shown, text) {
			t.Errorf("%q appears in:\n%s", text, shown)
		}
	}
	eventually.True(t, "the node has a snapshot", func() bool {
		return len(must(filepath.Glob(filepath.Join(c.Dir, node.ID, "snapshots", "*[0-9]", "state.bin")))) > 0
	})
	c.Kill(node.Process)
	for _, dir := range []string{filepath.Join(c.Dir, node.ID), filepath.Join(c.Dir, seats.Name), string(c.Credentials)} {
		if mode := must(os.Stat(dir)).Mode().Perm(); mode != 0o700 {
			t.Errorf("%s has the mode %v", dir, mode)
		}
		_ = filepath.WalkDir(dir, func(path string, entry fs.DirEntry, _ error) error {
			if mode := must(entry.Info()).Mode().Perm(); strings.HasPrefix(path, filepath.Join(c.Dir, node.ID)) && mode&0o077 != 0 {
				t.Errorf("%s has the mode %v", path, mode)
			}
			content, _ := os.ReadFile(path) // fails for directories
			if slices.ContainsFunc(secrets, func(s string) bool { return strings.Contains(string(content), s) }) {
				t.Errorf("%s contains a secret", path)
			}
			return nil
		})
	}
}
