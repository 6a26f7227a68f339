package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os/exec"
	"syscall"
	"time"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/test/support/skip"
)

const (
	// The conditions of failover.
	afterKill, afterPartition = "leader killed", "leader cut off"

	// transferRate is the number of transfers a second while a leader is lost. It is far below what the databases can do.
	transferRate = 100
	// boundedPool is the size of the application's pools. It is the default of HikariCP.
	boundedPool = 10
	// firstGroup is the group id of the first node's process. Each node has its own, by which iptables knows its packets.
	firstGroup = 61000
	// caughtUpLag is how many log entries a restarted node may be behind.
	caughtUpLag = 64
)

// failover measures the pause in interactive transfers after the leader is killed, and after it is cut off.
func failover(ctx context.Context, b *bench) {
	check(errors.Join(skip.NeedsProgram("ip", "iproute2"), skip.NeedsProgram("iptables", "iptables")))
	must(output(ctx, "/", "sh", "-ec", `
		test "$(ip -o link show up)" = "" # the namespace is new
		ip link set lo up`))

	db := b.postgres()
	c, dsns := b.newTestbed("failover").startLedgers(ctx, db)
	c.assignGroups(ctx)

	var client *concordat.Client
	pools, s, _ := c.interactive(db, dsns, func() *concordat.Client { return client })
	for _, pool := range pools {
		pool.SetMaxOpenConns(boundedPool)
	}

	measure := func(round int, condition string, inject fault) {
		b.turn(round)
		client = c.library() // an old client may still use a follower, which would spare it the fault
		defer client.Close()
		b.warmUp(ctx, s, boundedPool, b.Warmup) // so that the application's own logins are not part of the pause
		c.loseLeader(ctx, s, condition, inject)
	}
	for round := range b.Rounds {
		measure(round, afterKill, c.killLeader)
		measure(round, afterPartition, c.cutOffLeader)
	}
	transferred(ctx, pools)
}

// assignGroups restarts each node in a group of its own.
func (c *cluster) assignGroups(ctx context.Context) {
	for i, n := range c.Nodes {
		n.Configure = func(cmd *exec.Cmd) { cmd.SysProcAttr.Credential = &syscall.Credential{Gid: uint32(firstGroup + i)} }
		check(errors.Join(n.Kill(), n.Start()))
	}
	c.awaitHealthy(ctx)
}

// fault takes the leader away, and returns when that began and how to bring it back.
type fault func(context.Context) (began time.Time, repair func())

// loseLeader measures the time from a fault to the first commit of a transfer that was due after it, and the
// longest call.
func (c *cluster) loseLeader(ctx context.Context, s *system, condition string, inject fault) {
	c.findLeader(ctx)
	c.bed.warmUp(ctx, s, 2, 3*c.bed.Warmup) // so that the start of the load leaves no backlog
	l := startLoad(ctx, s, sessions, transferRate)
	defer l.stop()
	sleep(ctx, c.bed.Duration)

	began, repair := inject(ctx)
	c.bed.addTime(s.name, condition, untilCommit, l.pauseAfter(ctx, began))

	sleep(ctx, c.bed.Duration) // the backlog drains while new transfers arrive
	l.stop()                   // before the repair, so that every caller must find the new leader
	c.bed.addTime(s.name, condition, longestCall, l.longestCall())
	c.bed.add(s.name, condition, failedCalls, float64(l.failures))

	repair()
	c.awaitHealthy(ctx)
	s.drain(ctx)
}

func (c *cluster) killLeader(context.Context) (time.Time, func()) {
	leader := c.Nodes[c.leader]
	began := time.Now()
	check(leader.Kill())
	return began, func() { check(leader.Start()) }
}

// cutOffLeader drops the packets that the leader sends, also to the databases, and those for its ports.
func (c *cluster) cutOffLeader(ctx context.Context) (time.Time, func()) {
	leader := c.Nodes[c.leader]
	rules := fmt.Sprintf("*filter\n-A OUTPUT -m owner --gid-owner %d -j DROP\n", firstGroup+c.leader)
	for _, address := range []string{leader.RPC, leader.Raft, leader.HTTP} {
		_, port, _ := net.SplitHostPort(address)
		rules += "-A INPUT -p tcp --dport " + port + " -j DROP\n"
	}
	must(output(ctx, "/", "sh", "-c", `echo "$0" | iptables-restore`, rules+"COMMIT"))
	return time.Now(), func() { must(output(ctx, "/", "iptables", "--flush")) }
}

// pauseAfter returns the time from a fault to the first response to a request that was due after it.
func (l *load) pauseAfter(ctx context.Context, fault time.Time) (took time.Duration) {
	at := fault.Sub(l.began)
	until(ctx, "the system answers after the fault", func(context.Context) (bool, error) {
		l.mu.Lock()
		defer l.mu.Unlock()
		for _, a := range l.answers {
			if a.due >= at && (took == 0 || a.ended-at < took) {
				took = a.ended - at
			}
		}
		return took > 0, nil
	})
	return took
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

// awaitCaughtUp waits until all nodes are within caughtUpLag entries of each other.
func (c *cluster) awaitCaughtUp(ctx context.Context) {
	until(ctx, "all nodes have caught up", func(ctx context.Context) (bool, error) {
		low := ^uint64(0)
		high := uint64(0)
		for i, n := range c.Nodes {
			st, err := c.clients[i][0].Status(ctx, n.RPC)
			if err != nil {
				return false, err
			}
			low = min(low, st.GetAppliedIndex())
			high = max(high, st.GetAppliedIndex())
		}
		return high-low <= caughtUpLag, nil
	})
}
