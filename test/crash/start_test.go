//go:build soak

package crash

import (
	"cmp"
	"context"
	"fmt"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/failpoint"
)

// firstStart reports whether the point is reached during the first start of a process.
func (c testCase) firstStart() bool {
	return c.at("node.store.", "node.identity.", "node.peers.", "node.file.", "follower.announce.", "leader.announce.", "participant.name.")
}

// firstStart starts a new cluster in which a process dies at the point.
func (h *harness) firstStart(c testCase) {
	h.T.Helper()
	armed := []*localcluster.Process{h.Nodes[0].Process}
	switch {
	case strings.Contains(c.point, ".announce."): // which node leads is not known yet
		armed = append(armed, h.Nodes[1].Process, h.Nodes[2].Process)
	case c.at("participant."):
		armed = []*localcluster.Process{h.Participants[seats].Process}
	}
	first := c.point
	if c.at("node.store.drop.") { // needs a half-created store
		first = "node.store.open.after"
	}
	for _, p := range armed {
		h.Restart(p, armedAt(first))
	}
	for _, p := range h.Processes() { // start the rest, but do not restart a crashed process
		if p.PID() == 0 {
			h.Restart(p)
		}
	}
	ctx, cancel := context.WithTimeout(h.T.Context(), cluster.Patience)
	var bootstrap sync.WaitGroup
	bootstrap.Go(func() { _, _ = h.Client.Bootstrap(ctx) }) // the crash interrupts it, and ready completes it
	defer bootstrap.Wait()
	defer cancel()
	dead := h.awaitCrash(first, armed...)
	cancel()
	if first != c.point {
		h.Restart(dead, armedAt(c.point))
		h.awaitCrash(c.point, dead)
	}
	h.disarm(armed...)
	h.restartExited()
	h.ready()
	h.audit(h.workload(), true)
}

// clearSnapshot crashes a node while it removes an incomplete snapshot at startup.
func (h *harness) clearSnapshot(point string) []*tx {
	h.T.Helper()
	p := h.Follower().Process
	const half = "node.snapshot.write.after"
	h.arm(p, half)
	var txs []*tx
	for deadline := time.Now().Add(cluster.Patience); p.Running() && time.Now().Before(deadline); {
		txs = append(txs, h.workload()...)
	}
	h.awaitCrash(half, p)
	h.Restart(p, armedAt(point))
	h.awaitCrash(point, p)
	h.Restart(p)
	return append(txs, h.workload()...)
}

// install restarts a follower that is so far behind that it needs a snapshot.
func (h *harness) install(c testCase) (txs []*tx) {
	h.T.Helper()
	leader := h.MustLead()
	behind := h.others(leader)[0]
	h.Kill(behind.Process)
	st, err := h.Client.Status(cluster.Within(h.T, cluster.Patience), "")
	if err != nil {
		h.T.Fatal(err)
	}
	for need := st.GetLastIndex() + 30; h.newestSnapshot(leader.ID) < need; {
		txs = append(txs, h.workload()...)
		leader = cmp.Or(h.AskForLeader(h.T.Context(), h.Client), leader) // there may have been an election
	}
	victim := behind.Process
	if c.role == "leader" {
		victim = leader.Process
		h.arm(victim, c.point)
		h.Restart(behind.Process)
	} else {
		h.Restart(behind.Process, armedAt(c.point))
	}
	return append(txs, h.untilCrash(victim, c.point, h.workload)...)
}

// newestSnapshot returns the index of a node's newest snapshot, or 0 if it has none.
func (h *harness) newestSnapshot(node string) (newest uint64) {
	names, _ := filepath.Glob(filepath.Join(h.Dir, node, "snapshots", "*-*-*"))
	for _, name := range names {
		var term, index uint64
		if n, _ := fmt.Sscanf(filepath.Base(name), "%d-%d-", &term, &index); n == 2 && !strings.HasSuffix(name, ".tmp") {
			newest = max(newest, index)
		}
	}
	return newest
}

// newParticipant crashes a participant that starts with an empty directory or with --new-incarnation.
func (h *harness) newParticipant(c testCase) []*tx {
	h.T.Helper()
	h.spares++
	name := fmt.Sprintf("spare-%d", h.spares)
	restored := c.at("participant.incarnation.")
	port, reservation, err := localcluster.ReservePort()
	if err != nil {
		h.T.Fatal(err)
	}
	h.T.Cleanup(func() { _ = reservation.Close() })
	endpoint := fmt.Sprintf("127.0.0.1:%d", port)
	args := []string{
		"agent", "kv", "--name", name, "--listen", endpoint, "--data-dir", filepath.Join(h.Dir, name),
		"--nodes", strings.Join(h.Addresses(), ","),
	}
	env := []string{failpoint.DirVariable + "=" + h.points}
	p := localcluster.NewProcess(name, cluster.Program("concordat"), h.Dir, args, env)
	if restored {
		h.Restart(p)
		eventually.True(h.T, name+" is registered", func() bool {
			list, err := h.Client.ListParticipants(cluster.Within(h.T, 2*time.Second))
			return err == nil && strings.Contains(fmt.Sprint(list), name)
		})
		h.Kill(p)
		p = localcluster.NewProcess(name, cluster.Program("concordat"), h.Dir, append(args, "--new-incarnation"), env)
	}
	defer func() { _ = p.Kill() }()
	h.Restart(p, armedAt(c.point))
	h.awaitCrash(c.point, p)
	h.Restart(p)
	eventually.True(h.T, name+" is registered", func() bool {
		_, err := h.Client.AddParticipant(cluster.Within(h.T, 2*time.Second), &pb.AddParticipantRequest{Name: name, Endpoints: []string{endpoint}, AcceptIncarnation: restored})
		return err == nil
	})
	h.round++
	x := h.transaction("commit", "", "")
	x.req.Wait = pb.Wait_COMPLETED
	x.req.Branches = append(x.req.Branches, cluster.Branch(name, `{"op":"put","key":"k","value":1}`))
	h.run(x)
	if k := h.Scan(name, "k"); x.outcome != pb.Outcome_COMMIT || len(k) != 1 {
		h.T.Errorf("a transaction with %s: %v, %v, %v; it has %v", name, x.outcome, x.reason, x.err, k)
	}
	return []*tx{x}
}
