//go:build soak

// Package crash kills the processes of a real cluster at every crash point (see test/support/failpoint), that is, before
// and after each durable step and each message. With -pairs it also crashes two processes at a time.
//
// A crash is a SIGKILL. After each, the test restarts the process and checks that:
//
//   - every outcome that a client received is unchanged, and matches the data of every participant;
//   - a transaction whose client received no outcome has the same outcome everywhere;
//   - nothing was aborted because a node died;
//   - no branch is in doubt, no lock is held, and the nodes' states are equal, byte for byte, at the same index;
//   - later transactions commit.
//
// The points of interactive transactions are crashed with PostgreSQL. Afterwards, a refused run must still be refused,
// no marker may be left, and no heuristic may be reported. TestWindows in test/databases stops the branches of submitted
// transactions in the SQL agents.
package crash

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/failpoint"
)

func TestMain(m *testing.M) {
	os.Exit(cluster.Main(m, func(dir string) error { return failpoint.Build("../..", filepath.Join(dir, "concordat")) }))
}

const (
	// The participants of every transaction.
	seats, payments = "seats", "payments"
	// pollInterval is how often the harness looks at its processes.
	pollInterval = 5 * time.Millisecond
	// stepPause separates the steps of a scenario, so that they do not use a whole processor while they wait for
	// a timer or a restart.
	stepPause = 25 * time.Millisecond
)

// harness adds crash point control to a test cluster.
type harness struct {
	*cluster.Cluster
	points string // directory of the PID.arm and PID.died files
	// direct has a connection to each node, to exercise forwarding.
	direct map[string]*rpc.Conn
	round  int
	spares int
	db     *database // nil unless the harness runs interactive transactions
}

// withoutTLS, in the environment of a harness, turns TLS off.
const withoutTLS = "CONCORDAT_INSECURE=true"

// newHarness configures a cluster that takes snapshots and truncates its logs often. It starts no process.
func newHarness(t *testing.T, env ...string) *harness {
	t.Helper()
	points := t.TempDir()
	h := &harness{points: points, direct: map[string]*rpc.Conn{}, Cluster: cluster.Plan(t, localcluster.Config{
		Participants: []string{seats, payments}, Env: append(env, failpoint.DirVariable+"="+points),
		Insecure:        slices.Contains(env, withoutTLS),
		ServerArgs:      []string{"--snapshot-threshold", "60", "--snapshot-interval", "200ms", "--trailing-logs", "20"},
		ParticipantArgs: []string{"--forget-every", "500ms"},
	})}
	for _, n := range h.Nodes {
		conn, err := certs.Dial(n.RPC, auth.Admin)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = conn.Close() })
		h.direct[n.ID] = conn
	}
	return h
}

func startHarness(t *testing.T, env ...string) *harness {
	t.Helper()
	h := newHarness(t, env...)
	h.restartExited()
	h.ready()
	return h
}

func (h *harness) ready() {
	h.T.Helper()
	if err := h.Ready(cluster.Within(h.T, cluster.Patience)); err != nil {
		h.T.Fatal(err)
	}
}

// restartExited starts every process that is not running.
func (h *harness) restartExited() {
	h.T.Helper()
	all := h.Processes()
	if h.db != nil {
		all = append(all, h.db.agent)
	}
	for _, p := range all {
		if !p.Running() {
			h.Restart(p)
		}
	}
}

func (h *harness) file(pid int, what string) string {
	return filepath.Join(h.points, fmt.Sprintf("%d.%s", pid, what))
}

// armedAt returns the environment entry that makes a process crash at point.
func armedAt(point string) string { return failpoint.Variable + "=" + point }

// arm sets the crash point of a running process and waits for its acknowledgement.
func (h *harness) arm(p *localcluster.Process, point string) {
	h.T.Helper()
	if err := h.tryArm(p, point); err != nil {
		h.T.Fatal(err)
	}
}

// disarm clears the crash points of the processes. A process may still crash before it is disarmed.
func (h *harness) disarm(list ...*localcluster.Process) {
	for _, p := range list {
		_ = h.tryArm(p, "")
	}
}

func (h *harness) tryArm(p *localcluster.Process, point string) error {
	name := h.file(p.PID(), "arm")
	if err := errors.Join(os.WriteFile(name+".new", []byte(point), 0o600), os.Rename(name+".new", name)); err != nil {
		return err
	}
	for deadline := time.Now().Add(cluster.Patience); time.Now().Before(deadline); time.Sleep(pollInterval) {
		running := p.Running() // asked first, because p may crash right after its acknowledgement
		if _, err := os.Stat(name); errors.Is(err, os.ErrNotExist) {
			return nil
		}
		if !running {
			return fmt.Errorf("%s exited while being armed", p.Name)
		}
		if catches(p.PID(), syscall.SIGUSR2) { // a new process has no handler yet
			_ = p.Signal(syscall.SIGUSR2)
		}
	}
	return fmt.Errorf("%s did not read its crash point", p.Name)
}

// catches reports whether a process has installed a handler for sig.
func catches(pid int, sig syscall.Signal) bool {
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	_, mask, _ := strings.Cut(string(text), "SigCgt:")
	mask, _, _ = strings.Cut(strings.TrimSpace(mask), "\n")
	caught, err := strconv.ParseUint(mask, 16, 64)
	return err == nil && caught&(1<<(sig-1)) != 0
}

// crashedAt returns the point at which p crashed, or "" if p is running.
func (h *harness) crashedAt(p *localcluster.Process) string {
	if p.Running() {
		return ""
	}
	err := p.Wait()
	text, errRead := os.ReadFile(h.file(p.PID(), "died"))
	if exit, ok := errors.AsType[*exec.ExitError](err); !ok || exit.String() != "signal: killed" || errRead != nil {
		return fmt.Sprintf("no crash point (exited with %v)", err)
	}
	return strings.TrimSpace(string(text))
}

// awaitCrash waits until one of the victims has crashed at point, and returns it.
func (h *harness) awaitCrash(point string, victims ...*localcluster.Process) *localcluster.Process {
	h.T.Helper()
	for deadline := time.Now().Add(cluster.Patience); time.Now().Before(deadline); time.Sleep(pollInterval) {
		for _, p := range victims {
			if at := h.crashedAt(p); at == point {
				return p
			} else if at != "" {
				h.T.Errorf("%s died at %s, not at %s", p.Name, at, point)
				return p
			}
		}
	}
	h.T.Errorf("%s never reached %s", victims[0].Name, point)
	_ = victims[0].Kill()
	return victims[0]
}

func (h *harness) others(except *localcluster.Node) []*localcluster.Node {
	return slices.DeleteFunc(slices.Clone(h.Nodes), func(n *localcluster.Node) bool { return n == except })
}
