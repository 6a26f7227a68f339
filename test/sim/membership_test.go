package sim

import (
	"context"
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// changeTimeout bounds one membership change, including a concurrent fault.
const changeTimeout = 2 * time.Minute

// TestSimMembership injects only membership changes. They must abort no transaction.
func TestSimMembership(t *testing.T) {
	testgroup.Swarm(t)
	runSeeds(t, time.Minute/2, submitted, selectFaults(faults, func(f fault) bool { return strings.HasPrefix(f.name, "membership") }))
}

// disturb runs change. Mostly, another node than host fails meanwhile, preferably the leader.
func (n *nemesis) disturb(host string, change func()) bool {
	var changing sync.WaitGroup
	changing.Go(change)
	defer changing.Wait()
	time.Sleep(upTo(n.random, 50*time.Millisecond<<n.random.IntN(6))) // paces the faults, in virtual time
	victim := n.leader()
	if victim == "" || n.random.IntN(3) == 0 {
		victim = anyNode(n)
	}
	if victim != host {
		kinds := []func(*nemesis, string) bool{killed, losesPower, paused, slowDisk, isolated(true, true), isolated(false, true)}
		kinds[n.random.IntN(len(kinds))](n, victim)
		n.processes[victim].restartIfExited() // a long pause exceeds the disk deadline
	}
	return true
}

// retry repeats a membership change until it succeeds.
func (sim *simulation) retry(what string, change func(context.Context) error) {
	sim.mustPoll(changeTimeout, what, func() bool {
		err := change(context.Background())
		if sim.trace("##", "%s: %v", what, err); err != nil {
			_ = sleep(context.Background(), time.Second)
		}
		return err == nil
	})
}

// join starts p as a new member with an empty directory, and waits until its promotion is committed.
func (p *process) join() {
	sim := p.sim
	sim.check(os.RemoveAll(p.dir()))
	sim.retry(p.host+" joins", func(ctx context.Context) error {
		cfg := p.nodeConfig(nil)
		cfg.Replaces = p.host
		if err := node.Join(ctx, cfg, sim.addresses()); err != nil {
			return err
		}
		if err := p.start(); err != nil {
			return err
		}
		sim.mustPoll(changeTimeout, p.host+" votes", func() bool {
			st := p.node.Load().Replica().Status()
			return st.Voter && st.CommitIndex == st.LastIndex
		})
		return nil
	})
}

// leave removes p, waits until it has noticed, and allows it to return.
func (p *process) leave() {
	running := p.node.Load()
	if running == nil {
		return // its join has failed
	}
	req := &pb.RemoveMemberRequest{Node: p.host, JoinedBefore: running.Replica().Status().Joined + 1}
	p.sim.retry("remove "+p.host, func(ctx context.Context) error {
		_, err := p.sim.client.RemoveMember(ctx, req)
		return err
	})
	p.sim.mustPoll(changeTimeout, p.host+" learns of its removal", func() bool { return running.Replica().IsRemoved() || p.exitRequested.Load() })
	p.crash(true)
	p.sim.retry("reinstate "+p.host, func(ctx context.Context) error {
		if _, err := p.sim.client.Reinstate(ctx, &pb.Revocation{Identity: "node/" + p.host}); rpc.ReasonOf(err) != rpc.ReasonNotFound {
			return err
		}
		return nil // an earlier try has succeeded
	})
}

func replaced(n *nemesis, host string) bool {
	n.processes[host].crash(n.random.IntN(2) == 0)
	return n.disturb(host, n.processes[host].join)
}

func rejoins(n *nemesis, host string) bool {
	return n.disturb(host, n.processes[host].leave) && n.disturb(host, n.processes[host].join)
}

// grows adds two nodes at once, lets one of them lead, and removes both at once.
func grows(n *nemesis, _ string) bool {
	n4 := &process{sim: n.simulation, host: "n4"}
	n5 := &process{sim: n.simulation, host: "n5"}
	both := func(change func(*process)) {
		var other sync.WaitGroup
		other.Go(func() { change(n4) })
		n.disturb("", func() { change(n5) })
		other.Wait()
	}
	both((*process).join)
	transferred(n, "n4")
	n.wait()
	both((*process).leave)
	return true
}

// moves restarts one node, or all of them, at another Raft address.
func moves(n *nemesis, host string) bool {
	hosts := []string{host}
	if n.random.IntN(2) == 0 {
		hosts = n.nodeHosts
	}
	for _, host := range hosts {
		n.processes[host].crash(true)
		n.processes[host].moves.Add(1)
	}
	n.wait()
	return true
}

func (p *process) raftAddress() string { return fmt.Sprintf("%s:%d", p.host, 7101+p.moves.Load()%50) }
