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
	"github.com/concordat-tx/concordat/test/chaos/place"
)

// kind is one kind of fault.
type kind struct {
	name string
	on   role
	// from and to are the limits of how long it lasts, in milliseconds.
	from, to int
	short    bool // it is part of the short run
	strike   func(context.Context, *cluster, *Fault) error
}

// role chooses the processes that a fault strikes.
type role string

const (
	leader      role = "leader"
	follower    role = "follower"
	node        role = "node"
	participant role = "participant"
	anyClient   role = "client"
	all         role = "all nodes and participants"
)

// side is node or participant; empty if a role is neither, or both.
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
	// SIGKILL: what is in memory is lost, what was written stays.
	{"kill-leader", leader, 300, 1500, true, kill},
	{"kill-follower", follower, 300, 1500, false, kill},
	{"kill-participant", participant, 100, 1200, true, kill},
	{"kill-client", anyClient, 50, 200, true, killClient},
	{"kill-all", all, 50, 300, true, kill},
	// SIGSTOP for longer than an election takes, then SIGCONT.
	{"pause-leader", leader, 1200, 3000, true, pause},
	{"pause-follower", follower, 800, 2500, false, pause},
	{"pause-participant", participant, 500, 2500, true, pause},
	// What an operator does.
	{"restart-leader", leader, 50, 500, true, restart},
	{"restart-participant", participant, 50, 500, true, restart},
	{"transfer", leader, 50, 500, true, transfer},
	// Packets are lost.
	{"cut-leader", leader, 1200, 3000, true, cut(node, place.In, place.Out)},
	{"cut-leader-in", leader, 1200, 3000, false, cut(node, place.In)},
	{"cut-leader-out", leader, 1200, 3000, true, cut(node, place.Out)},
	{"cut-follower", follower, 800, 2500, false, cut(all, place.In, place.Out)},
	{"cut-participant", participant, 500, 2000, true, cut(all, place.In, place.Out)},
	{"cut-participant-in", participant, 500, 2000, false, cut(all, place.In)},
	{"cut-participant-out", participant, 500, 2000, false, cut(all, place.Out)},
	{"cut-participant-from-leader", participant, 500, 2000, false, cut(leader, place.In, place.Out)},
	// Connections are reset; the network is slow and drops what exceeds its queue.
	{"reset-node", node, 50, 400, true, reset},
	{"reset-participant", participant, 50, 400, false, reset},
	{"slow-node", leader, 1000, 2500, true, slow},
	{"slow-participant", participant, 1000, 2500, false, slow},
	// No space is left on the disk.
	{"full-node", node, 500, 2000, false, fill},
	{"full-participant", participant, 500, 2000, true, fill},
	// Power fails: what was not synced is lost.
	{"power-node", node, 50, 1000, true, cutPower},
	{"power-participant", participant, 50, 1000, true, cutPower},
	{"power-all", all, 50, 300, false, cutPower},
	// A sync fails, which is final (P15), or the process is killed in it.
	{"sync-error-node", node, 50, 500, true, breakSync(place.FailNthSync)},
	{"sync-error-participant", participant, 50, 500, false, breakSync(place.FailNthSync)},
	{"sync-kill-node", node, 50, 500, false, breakSync(place.KillNthSync)},
	{"sync-kill-participant", participant, 50, 500, true, breakSync(place.KillNthSync)},
}

// choose returns the processes that a role stands for now. A leader is waited for.
func (c *cluster) choose(ctx context.Context, who role, r *rand.Rand) ([]string, error) {
	switch who {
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
	err := poll(ctx, recoverWithin, func(ctx context.Context) error { // AwaitLeader fails if a fault has ended some process
		if leads = c.Leader(ctx); leads == nil {
			return errors.New("no node leads")
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	if who == leader {
		return []string{leads.ID}, nil
	}
	others := slices.DeleteFunc(c.nodeNames(), func(n string) bool { return n == leads.ID })
	return []string{others[r.IntN(len(others))]}, nil
}

func kill(_ context.Context, c *cluster, f *Fault) error {
	for _, target := range f.targets {
		c.mayEnd(target)
		if err := c.process(target).Kill(); err != nil {
			return err
		}
	}
	f.sees("killed")
	f.heal = func(context.Context) error { return c.startAgain(f.targets) }
	return nil
}

// killClient kills a client during its calls. Another one takes its place, and the outcomes
// that it did not learn are learned in the end.
func killClient(_ context.Context, c *cluster, f *Fault) error {
	i := f.random.IntN(len(c.clients))
	killed := c.clients[i]
	f.Target = killed.process.Name
	f.seen = func(context.Context) (string, error) {
		record, err := load.Replay(killed.journal)
		if err != nil || len(record.Unanswered()) == 0 {
			return "", err
		}
		return fmt.Sprintf("%d calls are left without an answer", len(record.Unanswered())), nil
	}
	f.heal = func(context.Context) error { return c.startClient(i) }
	return killed.process.Kill()
}

func pause(_ context.Context, c *cluster, f *Fault) error {
	p := c.process(f.Target)
	f.sees("the process is stopped")
	if f.kind.on == leader {
		f.seen = c.replaced(f.Target)
	}
	f.heal = func(context.Context) error { return p.Resume() }
	return p.Pause()
}

// replaced sees that another node leads.
func (c *cluster) replaced(old string) func(context.Context) (string, error) {
	return func(ctx context.Context) (string, error) {
		if l := c.Leader(ctx); l != nil && l.ID != old {
			return l.ID + " leads instead", nil
		}
		return "", nil
	}
}

func restart(_ context.Context, c *cluster, f *Fault) error {
	c.mayEnd(f.Target)
	f.sees("it ended with status 0")
	f.heal = func(context.Context) error { return c.startAgain(f.targets) }
	return c.process(f.Target).Stop(stopGrace)
}

func transfer(ctx context.Context, c *cluster, f *Fault) error {
	f.seen = c.replaced(f.Target)
	f.heal = func(context.Context) error { return nil }
	return poll(ctx, recoverWithin, func(ctx context.Context) error { // no other node may be up to date at once
		_, err := c.admin.TransferLeadership(ctx, "")
		return err
	})
}

// cut drops packets between a process and others, in some directions.
func cut(from role, directions ...place.Direction) func(context.Context, *cluster, *Fault) error {
	return func(ctx context.Context, c *cluster, f *Fault) error {
		c.seesPackets(f)
		others := []string{""} // everything
		switch from {
		case node: // then another one must lead
			others = slices.DeleteFunc(c.nodeNames(), func(n string) bool { return n == f.Target })
			f.seen = c.replaced(f.Target)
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

func reset(_ context.Context, c *cluster, f *Fault) error {
	c.seesPackets(f)
	return c.network.Reset(f.Target)
}

func slow(_ context.Context, c *cluster, f *Fault) error {
	c.seesPackets(f)
	return c.network.Slow(f.Target, "400kbit", "300ms")
}

// seesPackets is for faults of the network.
func (c *cluster) seesPackets(f *Fault) {
	f.seen = func(context.Context) (string, error) {
		hits, err := c.network.Hits(f.Target)
		if err != nil || hits == 0 {
			return "", err
		}
		return fmt.Sprintf("%d packets were dropped, refused or held up", hits), nil
	}
	f.heal = func(context.Context) error { return c.network.Heal(f.Target) }
}

// fill leaves no space on the disk. A node refuses new transactions, or stops if it cannot
// write what it must; a participant stops. No write is repeated on a file whose state is
// not known (P15).
func fill(ctx context.Context, c *cluster, f *Fault) error {
	refusals := func(ctx context.Context) (float64, error) {
		return c.metric(ctx, f.Target, "concordat_admission_rejected_total", `reason="disk"`)
	}
	isNode := f.kind.on == node
	before, err := 0.0, error(nil)
	if isNode {
		before, err = refusals(ctx)
	}
	logged := c.logOf(f.Target)
	if err != nil {
		return err
	}
	f.seen = func(ctx context.Context) (string, error) {
		if !c.process(f.Target).Running() {
			if text := c.logOf(f.Target)[len(logged):]; !strings.Contains(text, syscall.ENOSPC.Error()) {
				return "", fmt.Errorf("%s ended on a full disk and does not say so: %s", f.Target, text)
			}
			return "it ended because of the full disk", nil
		}
		if !isNode { // a store that does not grow may write where it has written before
			ctx, cancel := context.WithTimeout(ctx, 500*time.Millisecond)
			defer cancel()
			c.own.Transact(ctx, load.Bulk, load.BulkOps(f.Target, load.Now()))
			return "", nil
		}
		now, err := refusals(ctx)
		if err != nil || now <= before {
			return "", nil // it may be ending
		}
		return fmt.Sprintf("it refused %.0f transactions", now-before), nil
	}
	f.heal = func(context.Context) error {
		return errors.Join(c.disks[f.Target].Free(), c.startAgain(f.targets))
	}
	c.mayEnd(f.Target)
	return c.disks[f.Target].Fill()
}

// cutPower loses what was not synced. Restore proves it.
func cutPower(_ context.Context, c *cluster, f *Fault) error {
	for _, target := range f.targets {
		c.mayEnd(target)
		if err := c.disks[target].CutPower(); err != nil {
			return err
		}
	}
	for _, target := range f.targets {
		if p := c.process(target); p.Running() { // its last write may have failed
			if err := p.Kill(); err != nil && p.Running() {
				return err
			}
		}
		if err := c.disks[target].Restore(); err != nil {
			return err
		}
	}
	f.sees("a file that was not synced is lost")
	f.heal = func(context.Context) error { return c.startAgain(f.targets) }
	return nil
}

// maxNthSync of a thread is the last that a fault waits for: there are a few a second.
const maxNthSync = 6

func breakSync(how string) func(context.Context, *cluster, *Fault) error {
	return func(_ context.Context, c *cluster, f *Fault) error {
		c.mayEnd(f.Target)
		p, nth := c.process(f.Target), 1+f.random.IntN(maxNthSync)
		trace, err := place.TraceSyncs(p.PID(), fmt.Sprintf(how, nth), filepath.Join(c.dir, fmt.Sprintf("%s.%d.strace", f.Target, p.PID())))
		if err != nil {
			return err
		}
		f.seen = func(context.Context) (string, error) {
			if p.Running() {
				return "", nil
			}
			if how == place.KillNthSync {
				exit, is := errors.AsType[*exec.ExitError](p.Wait())
				if !is || exit.Sys().(syscall.WaitStatus).Signal() != syscall.SIGKILL {
					return "", fmt.Errorf("%s was not killed in its sync: %w", f.Target, p.Wait())
				}
				return fmt.Sprintf("killed in sync %d of a thread", nth), nil
			}
			injected, err := trace.Injected()
			if err != nil || injected == 0 {
				return "", errors.Join(err, fmt.Errorf("%s ended although no sync failed: %w", f.Target, p.Wait()))
			}
			return fmt.Sprintf("it ended after %d failed syncs: %v", injected, p.Wait()), nil
		}
		f.heal = func(context.Context) error {
			trace.Detach()
			return c.startAgain(f.targets)
		}
		return nil
	}
}
