package upgrade

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// rollout is a cluster under load whose processes run different releases.
type rollout struct {
	*cluster.Cluster
	progress func() // waits until the load has committed more
	link     string // symbolic link to the binary that the next start runs
}

func startRollout(t *testing.T, first release, cfg localcluster.Config) *rollout {
	r := &rollout{link: filepath.Join(t.TempDir(), "concordat")}
	must(t, os.Symlink(first.binary, r.link))
	cfg.Binary = r.link
	// Each start reads a snapshot that the previous release wrote.
	cfg.ServerArgs = append(cfg.ServerArgs, "--snapshot-threshold", "20", "--snapshot-interval", "200ms")
	r.Cluster = cluster.Start(t, cfg)
	return r
}

// upgradeAndDowngrade upgrades processes other than the first node, lets each release lead, and downgrades them.
func (r *rollout) upgradeAndDowngrade(older, newer release, processes []*localcluster.Process) {
	r.roll(newer, processes...)
	r.lead(r.Nodes[0])
	r.lead(r.Nodes[1])
	if newer.maxVersion > older.maxVersion {
		r.awaitLog("waiting_for=n1")
	}
	r.awaitVersion(older.maxVersion)
	r.roll(older, processes...)
}

// roll restarts the processes with a release. After each, it waits until the load commits and the nodes catch up.
func (r *rollout) roll(to release, processes ...*localcluster.Process) {
	for _, p := range processes {
		r.replace(p, to)
		r.progress()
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
	r.progress()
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
