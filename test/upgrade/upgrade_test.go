//go:build soak

// Package upgrade replaces the program of a running cluster under load, one process at a time. It builds two
// releases, so it runs only with the build tag soak (make soak PARTS=upgrade).
package upgrade

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// releasedVersion is the highest cluster version of the latest release.
const releasedVersion = 1

func TestMain(m *testing.M) { os.Exit(cluster.Main(m, cluster.Build())) }

func thisTree(t *testing.T) release {
	t.Parallel()
	return release{cluster.Program("concordat"), fsm.MaxVersion}
}

// PREVIOUS_RELEASE is the absolute path of the latest release's program. Without it, this tests a rolling restart.
func TestRollingUpgrade(t *testing.T) {
	newer := thisTree(t)
	older := newer
	if program := os.Getenv("PREVIOUS_RELEASE"); program != "" {
		older = release{program, releasedVersion}
	}

	r := startRollout(t, older)
	r.upgradeAndDowngrade(older, newer)
	r.roll(newer, r.Processes()...)
	r.awaitVersion(newer.maxVersion)
	if newer.maxVersion == older.maxVersion {
		r.roll(older, r.Processes()[1:]...) // the first node stays, so Finish compares the states of both releases
	}
	r.load.Finish()
}

func TestUpgradeToNextVersion(t *testing.T) {
	older := thisTree(t)
	newer := buildNextVersion(t)
	r := startRollout(t, older)
	r.upgradeAndDowngrade(older, newer)

	// Every node has run the newer release, but one is down. It may come back with the older one.
	n1, n2, n3 := r.Nodes[0], r.Nodes[1], r.Nodes[2]
	r.roll(newer, n1.Process, n2.Process)
	r.lead(n1)
	must(t, n2.Stop(cluster.Patience))
	r.roll(newer, n3.Process)
	r.awaitLog("waiting_for=n2")
	r.roll(older, n2.Process)
	r.awaitVersion(older.maxVersion)

	r.roll(newer, n2.Process)
	r.awaitVersion(newer.maxVersion)
	r.awaitLog(featureUsed)

	// The older release now refuses to run, and leaves the data intact.
	r.replace(n3.Process, older)
	eventually.True(t, "the older release exits", func() bool { return !n3.Running() })
	if err := n3.Crashed(); !strings.Contains(err.Error(), fsm.ErrUnsupportedVersion.Error()) {
		t.Errorf("the error does not say what to do: %v", err)
	}
	r.roll(newer, n3.Process)
	r.load.Finish()
}

// rollout is a cluster under load whose processes run different releases.
type rollout struct {
	*cluster.Cluster
	load *cluster.Load
	link string // symbolic link to the binary that the next start runs
}

func startRollout(t *testing.T, first release) *rollout {
	r := &rollout{link: filepath.Join(t.TempDir(), "concordat")}
	must(t, os.Symlink(first.binary, r.link))
	r.Cluster = cluster.Start(t, localcluster.Config{
		Binary: r.link, Participants: []string{"seats", "payments"},
		// Each start reads a snapshot that the previous release wrote.
		ServerArgs: []string{"--snapshot-threshold", "20", "--snapshot-interval", "200ms"},
	})
	r.awaitVersion(first.maxVersion)
	r.load = r.StartLoad("seats", "payments")
	return r
}

// upgradeAndDowngrade upgrades all processes but the first node, lets each release lead, and downgrades them.
func (r *rollout) upgradeAndDowngrade(older, newer release) {
	r.roll(newer, r.Processes()[1:]...)
	r.lead(r.Nodes[0])
	r.lead(r.Nodes[1])
	if newer.maxVersion > older.maxVersion {
		r.awaitLog("waiting_for=n1")
	}
	r.awaitVersion(older.maxVersion)
	r.roll(older, r.Processes()[1:]...)
}

// roll restarts the processes with a release. After each, it waits until the load commits and the nodes catch up.
func (r *rollout) roll(to release, processes ...*localcluster.Process) {
	for _, p := range processes {
		r.replace(p, to)
		r.load.AwaitProgress()
		index := r.Client.Index()
		r.awaitNodes("has caught up", func(st *pb.StatusResponse) bool { return st.GetAppliedIndex() >= index })
	}
}

func (r *rollout) replace(p *localcluster.Process, to release) {
	must(r.T, p.Stop(cluster.Patience))
	must(r.T, os.Remove(r.link))
	must(r.T, os.Symlink(to.binary, r.link))
	r.Restart(p)
}

func (r *rollout) lead(n *localcluster.Node) {
	eventually.True(r.T, n.ID+" leads", func() bool {
		resp, _ := r.Client.TransferLeadership(r.T.Context(), n.ID)
		return resp.GetLeader() == n.ID
	})
	r.load.AwaitProgress()
}

func (r *rollout) awaitVersion(version uint32) {
	r.awaitNodes(fmt.Sprint("is at version ", version), func(st *pb.StatusResponse) bool { return st.GetClusterVersion() == version })
}

// awaitNodes waits until the status of every node that was not stopped satisfies ok.
func (r *rollout) awaitNodes(what string, ok func(*pb.StatusResponse) bool) {
	for _, n := range r.Nodes {
		eventually.True(r.T, n.ID+" "+what, func() bool {
			running := n.Running()
			must(r.T, n.Crashed())
			if !running {
				return true
			}
			st, err := r.Client.Status(r.T.Context(), n.RPC)
			return err == nil && ok(st)
		})
	}
}

// awaitLog waits until the log of any node contains text.
func (r *rollout) awaitLog(text string) {
	eventually.True(r.T, "a node logs "+text, func() bool {
		return slices.ContainsFunc(r.Nodes, func(n *localcluster.Node) bool {
			log, _ := os.ReadFile(n.Log)
			return strings.Contains(string(log), text)
		})
	})
}
