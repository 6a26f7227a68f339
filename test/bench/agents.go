package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os/exec"
	"syscall"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/skip"
)

const (
	// These end the names of the systems of agents.
	separateAgents, agentsInNodes = ", separate agents", ", agents in the nodes"

	// transferRate is the number of transfers a second while a leader is lost. It is far below what the databases can do.
	transferRate = 100
	// firstGroup is the group id of the first node's process. Each node has its own, by which iptables knows its packets.
	firstGroup = 61000
)

// agents compares agents inside the nodes with one separate agent for each database: first the throughput, then the
// pause after the leader is killed, and after it is cut off.
func agents(ctx context.Context, b *bench) {
	check(errors.Join(skip.NeedsProgram("ip", "iproute2"), skip.NeedsProgram("iptables", "iptables")))
	must(output(ctx, "/", "sh", "-ec", `
		test "$(ip -o link show up)" = "" # the namespace is new
		ip link set lo up`))

	var pairs [2][]row // for each kind of transfer, its rows with separate agents and with agents in the nodes
	var losses []func()
	for i, shape := range []string{separateAgents, agentsInNodes} {
		db := b.postgres()
		bed := b.newTestbed(fmt.Sprint("agents-", i))
		bed.agentsInNodes = shape == agentsInNodes
		c, dsns := bed.startLedgers(ctx, db)
		groups := c.assignGroups(ctx, firstGroup+i*nodes)
		cutOff := func(ctx context.Context, leader *localcluster.Node) (time.Time, func()) {
			return cutOffNode(ctx, leader, groups[leader.ID])
		}

		t := c.newTransfers(db, dsns)
		for kind, s := range t.systems {
			s.name += shape
			s.others = func() []int { return append(db.processes(), pids(c.others...)()...) }
			pairs[kind] = append(pairs[kind], row{s, 64, false})
			losses = append(losses, func() {
				t.prepareForFault(ctx)
				c.loseLeader(ctx, s, transferRate, afterKill, c.killLeader)
				t.prepareForFault(ctx)
				c.loseLeader(ctx, s, transferRate, afterPartition, cutOff)
				transferred(ctx, t.pools)
			})
		}
	}

	// An agent closes most connections after 8 idle seconds, and reopens them gradually. If all four systems took
	// turns, each would be idle for that long, and its next round would mostly measure logins.
	for _, pair := range pairs {
		for _, r := range pair {
			b.warmUp(ctx, r.system, r.callers, 4*b.Duration)
		}
		b.measureRows(ctx, pair...)
	}

	for range b.Rounds {
		for _, measure := range losses {
			measure()
		}
	}
}

// assignGroups restarts each node in a group of its own, numbered from first, and returns the groups by node id.
//
// Clusters must not share groups. Cutting off one cluster's leader would then also cut off a follower of the other, which
// would double its heartbeat timeout and delay that cluster's next failover.
func (c *cluster) assignGroups(ctx context.Context, first int) map[string]int {
	groups := map[string]int{}
	for i, n := range c.Nodes {
		groups[n.ID] = first + i
		n.Configure = func(cmd *exec.Cmd) { cmd.SysProcAttr.Credential = &syscall.Credential{Gid: uint32(first + i)} }
		check(errors.Join(n.Kill(), n.Start()))
	}
	c.awaitHealthy(ctx)
	return groups
}

// awaitHealthy waits until all nodes have caught up, and the leader can use every agent.
func (c *cluster) awaitHealthy(ctx context.Context) {
	c.findLeader(ctx)
	c.awaitCaughtUp(ctx)
	until(ctx, "all agents answer", func(ctx context.Context) (bool, error) {
		list, err := c.atLeader()[0].ListParticipants(ctx)
		for _, p := range list {
			for _, e := range p.GetEndpointStates() {
				if e.GetProblem() != "" {
					return false, errors.New(e.GetProblem())
				}
			}
		}
		return true, err
	})
}

// fault takes a leader away, and returns when that began and how to bring it back.
type fault func(context.Context, *localcluster.Node) (began time.Time, repair func())

// loseLeader measures the time from a fault to the first commit of a transfer that was due after it, and the
// longest call.
func (c *cluster) loseLeader(ctx context.Context, s *system, rate float64, condition string, inject fault) {
	c.findLeader(ctx)
	c.bed.warmUp(ctx, s, 2, 3*c.bed.Warmup) // so that the start of the load leaves no backlog
	l := startLoad(ctx, s, sessions, rate)
	defer l.stop()
	sleep(ctx, c.bed.Duration)

	began, repair := inject(ctx, c.Nodes[c.leader])
	c.bed.addTime(s.name, condition, untilCommit, l.pauseAfter(ctx, began))

	sleep(ctx, c.bed.Duration) // the backlog drains while new transfers arrive
	l.stop()                   // before the repair, so that every caller must find the new leader
	c.bed.addTime(s.name, condition, longestCall, l.longestCall())
	c.bed.add(s.name, condition, failedCalls, float64(l.failures))

	repair()
	c.awaitHealthy(ctx)
	s.drain(ctx)
}

func (c *cluster) killLeader(_ context.Context, leader *localcluster.Node) (time.Time, func()) {
	began := time.Now()
	check(leader.Kill())
	return began, func() { check(leader.Start()) }
}

// cutOffNode drops the packets that the node in that group sends, also to the databases, and those for its ports.
func cutOffNode(ctx context.Context, n *localcluster.Node, group int) (time.Time, func()) {
	rules := fmt.Sprintf("*filter\n-A OUTPUT -m owner --gid-owner %d -j DROP\n", group)
	for _, address := range []string{n.RPC, n.Raft, n.HTTP} {
		_, port, _ := net.SplitHostPort(address)
		rules += "-A INPUT -p tcp --dport " + port + " -j DROP\n"
	}
	must(output(ctx, "/", "sh", "-c", `echo "$0" | iptables-restore`, rules+"COMMIT"))
	return time.Now(), func() { must(output(ctx, "/", "iptables", "--flush")) }
}
