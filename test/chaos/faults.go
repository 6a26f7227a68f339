//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/test/chaos/load"
	"github.com/concordat-tx/concordat/test/chaos/sandbox"
)

// kind is one kind of fault.
type kind struct {
	name string
	on   role
	// from and to bound its duration, in milliseconds.
	from, to int
	short    bool // it is part of the short run
	inject   func(context.Context, *testbed, *Fault) error
}

// role selects the targets of a fault.
type role string

const (
	leader      role = "leader"
	follower    role = "follower"
	node        role = "node"
	participant role = "participant"
	anyClient   role = "client"
	all         role = "all nodes and participants"
)

// side returns node or participant, or "" if r is neither or both.
func (r role) side() role {
	switch r {
	case leader, follower, node:
		return node
	case participant:
		return participant
	case anyClient, all:
	}
	return ""
}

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
func (c *testbed) choose(ctx context.Context, on role, r *rand.Rand) ([]string, error) {
	switch on {
	case all:
		return c.children(), nil
	case participant:
		return []string{participants[r.IntN(len(participants))]}, nil
	case node:
		return []string{c.Nodes[r.IntN(nodes)].ID}, nil
	case anyClient:
		return nil, nil // killClient chooses
	case leader, follower:
	}
	var leads *local.Node
	err := poll(ctx, recoveryTimeout, func(ctx context.Context) error { // AwaitLeader fails if any process has exited
		if leads = c.Leader(ctx); leads == nil {
			return errors.New("no leader")
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	if on == leader {
		return []string{leads.ID}, nil
	}
	others := slices.DeleteFunc(c.nodeNames(), func(n string) bool { return n == leads.ID })
	return []string{others[r.IntN(len(others))]}, nil
}

func kill(_ context.Context, c *testbed, f *Fault) error {
	for _, target := range f.targets {
		c.expectExit(target)
		if err := c.process(target).Kill(); err != nil {
			return err
		}
	}
	f.setEffect("killed")
	f.heal = func(context.Context) error { return c.restartExited(f.targets) }
	return nil
}

// killClient kills a client with calls in flight and replaces it. completeRecord resolves their outcomes.
func killClient(_ context.Context, c *testbed, f *Fault) error {
	i := f.random.IntN(len(c.clients))
	killed := c.clients[i]
	f.Target = killed.process.Name
	f.observe = func(context.Context) (string, error) {
		record, err := load.Replay(killed.journal)
		if err != nil || len(record.Unanswered()) == 0 {
			return "", err
		}
		return fmt.Sprintf("%d calls have no response", len(record.Unanswered())), nil
	}
	f.heal = func(context.Context) error { return c.startClient(i) }
	return killed.process.Kill()
}

func pause(_ context.Context, c *testbed, f *Fault) error {
	p := c.process(f.Target)
	f.setEffect("the process is stopped")
	if f.kind.on == leader {
		f.observe = c.replaced(f.Target)
	}
	f.heal = func(context.Context) error { return p.Resume() }
	return p.Pause()
}

// replaced returns an observer that detects a leader other than old.
func (c *testbed) replaced(old string) func(context.Context) (string, error) {
	return func(ctx context.Context) (string, error) {
		if l := c.Leader(ctx); l != nil && l.ID != old {
			return l.ID + " leads instead", nil
		}
		return "", nil
	}
}

func restart(_ context.Context, c *testbed, f *Fault) error {
	c.expectExit(f.Target)
	f.setEffect("exited with status 0")
	f.heal = func(context.Context) error { return c.restartExited(f.targets) }
	return c.process(f.Target).Stop(stopGrace)
}

func transfer(ctx context.Context, c *testbed, f *Fault) error {
	f.observe = c.replaced(f.Target)
	f.heal = func(context.Context) error { return nil }
	return poll(ctx, recoveryTimeout, func(ctx context.Context) error { // retry until a follower has caught up
		_, err := c.Client.TransferLeadership(ctx, "")
		return err
	})
}

// cut returns a fault that drops packets between the target and the processes of role from.
func cut(from role, directions ...sandbox.Direction) func(context.Context, *testbed, *Fault) error {
	return func(ctx context.Context, c *testbed, f *Fault) error {
		c.trackPackets(f)
		others := []string{""} // all hosts
		switch from {
		case node: // isolates the leader, so expect an election
			others = slices.DeleteFunc(c.nodeNames(), func(n string) bool { return n == f.Target })
			f.observe = c.replaced(f.Target)
		case leader:
			var err error
			if others, err = c.choose(ctx, leader, nil); err != nil {
				return err
			}
		}
		for _, other := range others {
			for _, d := range directions {
				if err := c.network.Drop(f.Target, d, other); err != nil {
					return err
				}
			}
		}
		return nil
	}
}

func reset(_ context.Context, c *testbed, f *Fault) error {
	c.trackPackets(f)
	return c.network.Reset(f.Target)
}

func slow(_ context.Context, c *testbed, f *Fault) error {
	c.trackPackets(f)
	return c.network.Slow(f.Target, "400kbit", "300ms")
}

// trackPackets sets the observe and heal functions of a network fault.
func (c *testbed) trackPackets(f *Fault) {
	f.observe = func(context.Context) (string, error) {
		hits, err := c.network.Hits(f.Target)
		if err != nil || hits == 0 {
			return "", err
		}
		return fmt.Sprintf("%d packets dropped, rejected or delayed", hits), nil
	}
	f.heal = func(context.Context) error { return c.network.Heal(f.Target) }
}

// fill fills the target's disk. A node rejects new transactions, or exits if a required write fails; a
// participant exits. Neither retries a failed write (P15).
func fill(ctx context.Context, c *testbed, f *Fault) error {
	rejections := func(ctx context.Context) (float64, error) {
		return c.metric(ctx, f.Target, "concordat_admission_rejected_total", `reason="disk"`)
	}
	isNode := f.kind.on == node
	before, err := 0.0, error(nil)
	if isNode {
		before, err = rejections(ctx)
	}
	logged := c.logOf(f.Target)
	if err != nil {
		return err
	}
	f.observe = func(ctx context.Context) (string, error) {
		if !c.process(f.Target).Running() {
			if text := c.logOf(f.Target)[len(logged):]; !strings.Contains(text, syscall.ENOSPC.Error()) {
				return "", fmt.Errorf("%s exited on a full disk without logging the cause: %s", f.Target, text)
			}
			return "exited because of the full disk", nil
		}
		if !isNode { // force the store to grow; it might otherwise reuse space
			ctx, cancel := context.WithTimeout(ctx, 500*time.Millisecond)
			defer cancel()
			c.runner.Transact(ctx, load.Bulk, load.BulkOps(f.Target, load.Now()))
			return "", nil
		}
		now, err := rejections(ctx)
		if err != nil || now <= before {
			return "", nil // it may be exiting
		}
		return fmt.Sprintf("rejected %.0f transactions", now-before), nil
	}
	f.heal = func(context.Context) error {
		return errors.Join(c.disks[f.Target].Free(), c.restartExited(f.targets))
	}
	c.expectExit(f.Target)
	return c.disks[f.Target].Fill()
}

// cutPower kills the targets and discards their unsynced data.
func cutPower(_ context.Context, c *testbed, f *Fault) error {
	for _, target := range f.targets {
		c.expectExit(target)
		if err := c.disks[target].CutPower(); err != nil {
			return err
		}
	}
	for _, target := range f.targets {
		if p := c.process(target); p.Running() { // it may already have exited on a write error
			if err := p.Kill(); err != nil && p.Running() {
				return err
			}
		}
		if err := c.disks[target].Restore(); err != nil {
			return err
		}
	}
	f.setEffect("a file that was not synced is lost")
	f.heal = func(context.Context) error { return c.restartExited(f.targets) }
	return nil
}

// maxNthSync bounds n when a thread's nth sync is broken. A thread syncs a few times per second.
const maxNthSync = 6

func breakSync(how string) func(context.Context, *testbed, *Fault) error {
	return func(_ context.Context, c *testbed, f *Fault) error {
		c.expectExit(f.Target)
		p, nth := c.process(f.Target), 1+f.random.IntN(maxNthSync)
		trace, err := sandbox.TraceSyncs(p.PID(), fmt.Sprintf(how, nth), filepath.Join(c.dir, fmt.Sprintf("%s.%d.strace", f.Target, p.PID())))
		if err != nil {
			return err
		}
		f.observe = func(context.Context) (string, error) {
			if p.Running() {
				return "", nil
			}
			if how == sandbox.KillNthSync {
				exit, is := errors.AsType[*exec.ExitError](p.Wait())
				if !is || exit.Sys().(syscall.WaitStatus).Signal() != syscall.SIGKILL {
					return "", fmt.Errorf("%s was not killed in its sync: %w", f.Target, p.Wait())
				}
				return fmt.Sprintf("killed in sync %d of a thread", nth), nil
			}
			injected, err := trace.Injected()
			if err != nil || injected == 0 {
				return "", errors.Join(err, fmt.Errorf("%s exited although no sync failed: %w", f.Target, p.Wait()))
			}
			return fmt.Sprintf("exited after %d failed syncs: %v", injected, p.Wait()), nil
		}
		f.heal = func(context.Context) error {
			trace.Detach()
			return c.restartExited(f.targets)
		}
		return nil
	}
}
