package crash

import (
	"fmt"
	"path/filepath"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/cluster"
	"github.com/concordat-tx/concordat/test/dbserver"
	"github.com/concordat-tx/concordat/test/failpoint"
)

// firstStart says that a point is passed when a process starts for the first time.
func (c testCase) firstStart() bool {
	return c.at("node.store.", "node.identity.", "node.peers.", "node.file.", "follower.announce.", "leader.announce.", "participant.name.")
}

// firstStart starts a new cluster in which a process dies at the point.
func (w *world) firstStart(c testCase) {
	w.T.Helper()
	armed := []*local.Process{w.Nodes[0].Process}
	switch {
	case strings.Contains(c.point, ".announce."): // which node leads is not known yet
		armed = append(armed, w.Nodes[1].Process, w.Nodes[2].Process)
	case c.at("participant."):
		armed = []*local.Process{w.Participants[seats].Process}
	}
	first := c.point
	if c.at("node.store.drop.") { // there must be something unfinished
		first = "node.store.open.after"
	}
	for _, p := range armed {
		w.Restart(p, armedAt(first))
	}
	for _, p := range w.Processes() { // not one that has died by now
		if p.PID() == 0 {
			w.Restart(p)
		}
	}
	dead := w.awaitDeath(first, armed...)
	if first != c.point {
		w.Restart(dead, armedAt(c.point))
		w.awaitDeath(c.point, dead)
	}
	w.disarm(armed)
	w.revive()
	w.ready()
	w.audit(w.workload(), true)
}

// clears restarts a node that has left half a snapshot behind.
func (w *world) clears(point string) []*tx {
	w.T.Helper()
	p := w.Follower().Process
	const half = "node.snapshot.write.after"
	w.arm(p, half)
	var txs []*tx
	for deadline := time.Now().Add(provokeTime); p.Running() && time.Now().Before(deadline); {
		txs = append(txs, w.workload()...)
	}
	w.awaitDeath(half, p)
	w.Restart(p, armedAt(point))
	w.awaitDeath(point, p)
	w.Restart(p)
	return append(txs, w.workload()...)
}

// install brings a follower up whose next entry is in no log any more.
func (w *world) install(c testCase) (txs []*tx) {
	w.T.Helper()
	leader, behind := w.MustLead(), w.Follower()
	w.Kill(behind.Process)
	st, err := w.Client.Status(cluster.Within(w.T, 5*time.Second), leader.RPC)
	if err != nil {
		w.T.Fatal(err)
	}
	for need := st.GetLastIndex() + 30; w.newestSnapshot(leader.ID) < need; {
		txs = append(txs, w.workload()...)
	}
	victim := behind.Process
	if c.role == "leader" {
		victim = leader.Process
		w.arm(victim, c.point)
		w.Restart(behind.Process)
	} else {
		w.Restart(behind.Process, armedAt(c.point))
	}
	return append(txs, w.untilDead(victim, c.point, w.workload)...)
}

// newestSnapshot is the index of a node's newest snapshot, 0 if it has none.
func (w *world) newestSnapshot(node string) (newest uint64) {
	names, _ := filepath.Glob(filepath.Join(w.Dir, node, "snapshots", "*-*-*"))
	for _, name := range names {
		var term, index uint64
		if n, _ := fmt.Sscanf(filepath.Base(name), "%d-%d-", &term, &index); n == 2 && !strings.HasSuffix(name, ".tmp") {
			newest = max(newest, index)
		}
	}
	return newest
}

// newParticipant starts a participant with an empty directory, or gives one
// that has data a new incarnation, and lets it die at the point.
func (w *world) newParticipant(c testCase) []*tx {
	w.T.Helper()
	w.spares++
	name, restored := fmt.Sprintf("spare-%d", w.spares), c.at("participant.incarnation.")
	port, err := dbserver.FreePort()
	if err != nil {
		w.T.Fatal(err)
	}
	endpoint := fmt.Sprintf("127.0.0.1:%d", port)
	args := []string{
		"participant", "kv", "--name", name, "--listen", endpoint, "--data-dir", filepath.Join(w.Dir, name),
		"--nodes", strings.Join(w.Addresses(), ","),
	}
	env := []string{failpoint.DirVariable + "=" + w.points}
	p := local.NewProcess(name, cluster.Program("concordat"), w.Dir, args, env)
	if restored {
		w.Restart(p)
		cluster.Eventually(w.T, settleTime, name+" is registered", func() bool {
			list, err := w.Client.ListParticipants(cluster.Within(w.T, 2*time.Second))
			return err == nil && strings.Contains(fmt.Sprint(list), name)
		})
		w.Kill(p)
		p = local.NewProcess(name, cluster.Program("concordat"), w.Dir, append(args, "--new-incarnation"), env)
	}
	defer func() { _ = p.Kill() }()
	w.Restart(p, armedAt(c.point))
	w.awaitDeath(c.point, p)
	w.Restart(p)
	cluster.Eventually(w.T, settleTime, name+" is registered", func() bool {
		_, err := w.Client.AddParticipant(cluster.Within(w.T, 2*time.Second), &pb.AddParticipantRequest{Name: name, Endpoints: []string{endpoint}, AcceptIncarnation: restored})
		return err == nil
	})
	w.round++
	x := w.transaction("commit", "", "")
	x.req.Wait = pb.Wait_COMPLETED
	x.req.Branches = append(x.req.Branches, cluster.Branch(name, `{"op":"put","key":"k","value":1}`))
	w.run(x)
	if k := w.Scan(name, "k"); x.outcome != pb.Outcome_COMMIT || len(k) != 1 {
		w.T.Errorf("a transaction with %s: %v, %v, %v; it has %v", name, x.outcome, x.reason, x.err, k)
	}
	return []*tx{x}
}
