//go:build linux && soak

package chaos

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/chaos/load"
	"github.com/concordat-tx/concordat/test/chaos/sandbox"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// kind is one kind of fault.
type kind struct {
	name string
	on   role
	// minMS and maxMS bound its duration.
	minMS, maxMS int
	short        bool // it is part of the short run
	inject       func(*testbed, *fault)
}

// role selects the targets of a fault.
type role string

const (
	leader      role = "leader"
	soleLeader  role = "leader, without a concurrent fault"
	follower    role = "follower"
	node        role = "node"
	participant role = "participant"
	anyClient   role = "client"
	all         role = "all nodes and participants"
)

// sides says which roles select only nodes or only participants.
var sides = map[role]role{leader: node, follower: node, node: node, participant: participant}

var kinds = []kind{
	// SIGKILL: memory is lost; written data survives, synced or not.
	{"kill-leader", leader, 300, 1500, true, kill},
	{"kill-follower", follower, 300, 1500, false, kill},
	{"kill-participant", participant, 100, 1200, true, kill},
	{"kill-client", anyClient, 50, 200, true, killClient},
	{"kill-all", all, 50, 300, true, kill},
	// SIGSTOP for longer than an election takes, then SIGCONT.
	{"pause-leader", leader, 1200, 3000, true, pause},
	{"pause-follower", follower, 800, 2500, false, pause},
	{"pause-participant", participant, 500, 2500, true, pause},
	// Operator actions.
	{"restart-leader", leader, 50, 500, true, restart},
	{"restart-participant", participant, 50, 500, true, restart},
	{"transfer", leader, 50, 500, true, transfer},
	// Membership changes.
	{"replace-node", node, 50, 500, true, replaceNode},
	{"remove-leader", leader, 50, 1500, true, removeNode},
	{"grow-and-shrink", node, 50, 1500, false, grow},
	// Packets are lost.
	{"cut-leader", leader, 1200, 3000, true, cut(node, sandbox.In, sandbox.Out)},
	{"cut-leader-in", leader, 1200, 3000, false, cut(node, sandbox.In)},
	{"cut-leader-out", leader, 1200, 3000, true, cut(node, sandbox.Out)},
	{"cut-follower", follower, 800, 2500, false, cut(all, sandbox.In, sandbox.Out)},
	{"cut-participant", participant, 500, 2000, true, cut(all, sandbox.In, sandbox.Out)},
	{"cut-participant-in", participant, 500, 2000, false, cut(all, sandbox.In)},
	{"cut-participant-out", participant, 500, 2000, false, cut(all, sandbox.Out)},
	{"cut-participant-from-leader", participant, 500, 2000, false, cut(leader, sandbox.In, sandbox.Out)},
	// Connections are reset; the network is slow and drops what exceeds its queue.
	{"reset-node", node, 50, 400, true, reset},
	{"reset-participant", participant, 50, 400, false, reset},
	{"slow-node", leader, 1000, 2500, true, slow},
	{"slow-participant", participant, 1000, 2500, false, slow},
	// The leader still sends heartbeats, but cannot serve. Commits must resume while the fault lasts.
	{"impair-inbound", soleLeader, 50, 100, false, impair(dropInbound)},
	{"impair-log", soleLeader, 50, 100, false, impair(stallLog)},
	{"impair-slow-disk", soleLeader, 50, 100, true, impair(delaySyncs(slowSync))},
	{"impair-hung-disk", soleLeader, 50, 100, false, impair(delaySyncs(time.Hour))},
	// No space is left on the disk.
	{"full-node", node, 500, 2000, false, fill},
	{"full-participant", participant, 500, 2000, true, fill},
	// Power loss: unsynced data is lost.
	{"power-node", node, 50, 1000, true, cutPower},
	{"power-participant", participant, 50, 1000, true, cutPower},
	{"power-all", all, 50, 300, false, cutPower},
	// A sync fails, which is fatal (P15), or the process is killed during a sync.
	{"sync-error-node", node, 50, 500, true, breakSync(sandbox.FailNthSync)},
	{"sync-error-participant", participant, 50, 500, false, breakSync(sandbox.FailNthSync)},
	{"sync-kill-node", node, 50, 500, false, breakSync(sandbox.KillNthSync)},
	{"sync-kill-participant", participant, 50, 500, true, breakSync(sandbox.KillNthSync)},
}

// choose returns the targets for a role, waiting for a leader if necessary.
func (c *testbed) choose(on role, r *rand.Rand) []string {
	oneOf := func(names []string) []string { return []string{names[r.IntN(len(names))]} }
	switch on {
	case all:
		return children
	case participant:
		return oneOf(participants)
	case node:
		return oneOf(nodes)
	case leader, soleLeader:
		return []string{c.awaitLeader()}
	case follower:
		return oneOf(nodesExcept(c.awaitLeader()))
	}
	return nil // killClient chooses
}

func nodesExcept(id string) []string {
	return slices.DeleteFunc(slices.Clone(nodes), func(n string) bool { return n == id })
}

// awaitLeader is like MustLead, but tolerates processes that have exited.
func (c *testbed) awaitLeader() string {
	var leads *localcluster.Node
	eventually.Within(c.T, recoveryTimeout, "a node leads", func() bool {
		leads = c.AskForLeader(c.T.Context(), c.Client)
		return leads != nil
	})
	return leads.ID
}

// replaced returns an observer that detects a leader other than old.
func (c *testbed) replaced(old string) func() string {
	return func() string {
		if l := c.AskForLeader(c.T.Context(), c.Client); l != nil && l.ID != old {
			return l.ID + " leads instead"
		}
		return ""
	}
}

// mayExit allows the targets to exit during the fault. Healing restarts them.
func (c *testbed) mayExit(f *fault) {
	c.expectExit(f.targets...)
	f.heal = func() { c.restartExited(f.targets...) }
}

func kill(c *testbed, f *fault) {
	c.mayExit(f)
	for _, target := range f.targets {
		c.Kill(c.process(target))
	}
	f.effect = "killed"
}

// killClient kills a client with calls in flight and replaces it. completeRecord resolves their outcomes.
func killClient(c *testbed, f *fault) {
	i := f.random.IntN(len(c.clients))
	c.Kill(c.clients[i])
	f.target = c.clients[i].Name
	if n := c.replay(f.target).Unanswered(); n > 0 {
		f.effect = fmt.Sprintf("%d calls have no response", n)
	}
	f.observe = func() string { return "" }
	f.heal = func() { c.clients[i] = c.startClient() }
}

func pause(c *testbed, f *fault) {
	must(c.T, c.process(f.target).Pause())
	if f.on == leader {
		f.observe = c.replaced(f.target)
	} else {
		f.effect = "the process is stopped"
	}
	f.heal = func() { must(c.T, c.process(f.target).Resume()) }
}

func restart(c *testbed, f *fault) {
	c.mayExit(f)
	must(c.T, c.process(f.target).Stop(stopGrace))
	f.effect = "exited with status 0"
}

func transfer(c *testbed, f *fault) {
	c.await("a follower has caught up and takes over", recoveryTimeout, func(ctx context.Context) error {
		_, err := c.Client.TransferLeadership(ctx, "")
		return err
	})
	f.observe = c.replaced(f.target)
	f.heal = func() {}
}

// cut returns a fault that drops packets between the target and the processes of role from.
func cut(from role, directions ...sandbox.Direction) func(*testbed, *fault) {
	return func(c *testbed, f *fault) {
		c.trackPackets(f)
		others := []string{""} // all hosts
		switch from {
		case node: // isolates the leader, so expect an election
			others = nodesExcept(f.target)
			f.observe = c.replaced(f.target)
		case leader:
			others = []string{c.awaitLeader()}
		}
		for _, other := range others {
			for _, d := range directions {
				must(c.T, c.network.Drop(f.target, d, other))
			}
		}
	}
}

func reset(c *testbed, f *fault) {
	c.trackPackets(f)
	must(c.T, c.network.Reset(f.target))
}

func slow(c *testbed, f *fault) {
	c.trackPackets(f)
	must(c.T, c.network.Slow(f.target, "400kbit", "300ms"))
}

// trackPackets sets the observe and heal functions of a network fault.
func (c *testbed) trackPackets(f *fault) {
	f.observe = func() string {
		hits, err := c.network.Hits(f.target)
		if must(c.T, err); hits == 0 {
			return ""
		}
		return fmt.Sprintf("%d packets dropped, rejected or delayed", hits)
	}
	f.heal = func() { must(c.T, c.network.Heal(f.target)) }
}

// fill fills the target's disk. A node rejects new transactions, or exits if a required write fails; a
// participant exits. Neither retries a failed write (P15).
func fill(c *testbed, f *fault) {
	const rejections = `concordat_admission_rejected_total{reason="disk"}`
	var before float64
	if f.on == node {
		c.await(f.target+" serves metrics", cluster.Patience, func(ctx context.Context) (err error) {
			before, err = c.metric(ctx, f.target, rejections)
			return err
		})
	}
	logged := len(c.logOf(f.target))
	c.expectExit(f.target)
	must(c.T, c.disks[f.target].Fill())
	f.observe = func() string {
		ctx := cluster.Within(c.T, 500*time.Millisecond)
		if !c.process(f.target).Running() {
			if text := c.logOf(f.target)[logged:]; !strings.Contains(text, syscall.ENOSPC.Error()) {
				c.problem("%s exited on a full disk without logging the cause: %s", f.target, text)
			}
			return "exited because of the full disk"
		}
		if f.on == participant { // force the store to grow; it might otherwise reuse space
			c.runner.Transact(ctx, load.Bulk, load.BulkOps(f.target, load.Now()))
		} else if now, _ := c.metric(ctx, f.target, rejections); now > before { // after an error, it may be exiting
			return fmt.Sprintf("rejected %.0f transactions", now-before)
		}
		return ""
	}
	f.heal = func() {
		must(c.T, c.disks[f.target].Free())
		c.restartExited(f.target)
	}
}

// cutPower kills the targets and discards their unsynced data.
func cutPower(c *testbed, f *fault) {
	c.mayExit(f)
	for _, target := range f.targets {
		must(c.T, c.disks[target].CutPower())
	}
	for _, target := range f.targets {
		_ = c.process(target).Kill() // it may already have exited on a write error
		must(c.T, c.disks[target].Restore())
	}
	f.effect = "a file that was not synced is lost"
}

// maxNthSync bounds n when a thread's nth sync is broken. A thread syncs a few times per second.
const maxNthSync = 6

func breakSync(how string) func(*testbed, *fault) {
	return func(c *testbed, f *fault) {
		c.expectExit(f.target)
		p := c.process(f.target)
		nth := 1 + f.random.IntN(maxNthSync)
		trace, err := sandbox.TraceSyncs(p, fmt.Sprintf(how, nth))
		must(c.T, err)
		f.observe = func() string {
			if p.Running() {
				return ""
			}
			if how == sandbox.KillNthSync {
				if exit, ok := errors.AsType[*exec.ExitError](p.Wait()); !ok || exit.Sys().(syscall.WaitStatus).Signal() != syscall.SIGKILL {
					c.problem("%s was not killed in its sync: %v", f.target, p.Wait())
				}
				return fmt.Sprintf("killed in sync %d of a thread", nth)
			}
			injected := trace.Detach()
			if injected == 0 {
				c.problem("%s exited although no sync failed: %v", f.target, p.Wait())
			}
			return fmt.Sprintf("exited after %d failed syncs: %v", injected, p.Wait())
		}
		f.heal = func() {
			trace.Detach()
			c.restartExited(f.target)
		}
	}
}
