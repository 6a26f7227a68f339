package main

import (
	"context"
	"fmt"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/kvop"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
)

var kvPair = []string{"accounts", "payments"}

// submit measures submitted transactions over no-op and KV participants, beside etcd.
func submit(ctx context.Context, b *bench) {
	c := b.newTestbed("concordat").startCluster(ctx, localcluster.Config{Participants: kvPair})
	noops := pids(c.startNoopPair(ctx)...)
	kv := func(name string, key func(caller int, number uint64) uint64) *system {
		return c.system(name, c.atLeader, pids(c.others...), func(caller int, number uint64) []*pb.Branch {
			add := func(delta int64) []byte {
				return kvop.Encode([]kvop.Op{{Kind: kvop.Add, Key: fmt.Sprintf("account/%06d", key(caller, number)), Delta: delta}})
			}
			return []*pb.Branch{{Participant: kvPair[0], Payload: add(1)}, {Participant: kvPair[1], Payload: add(-1)}}
		})
	}
	hot := func(caller int, _ uint64) uint64 { return uint64(caller % hotKeys) }
	branches := noopBranches(noopPair, payloadBytes)
	grpc := c.system("concordat", c.atLeader, noops, branches)
	http := c.overHTTP("concordat-http", noops, branches)
	completed := c.system("concordat-completed", c.atLeader, noops, branches)
	completed.wait = pb.Wait_COMPLETED
	rows := []row{
		{grpc, 1, true}, {completed, 64, true}, {http, 64, true}, {grpc, 64, true},
		{c.system("concordat-follower", c.atFollower, noops, branches), 64, false},
		{kv("concordat-kv", func(_ int, number uint64) uint64 { return number % distinctKeys }), 64, true},
		{kv("concordat-kv-hot", hot), 64, true},
	}
	if !b.Brief {
		e := b.newTestbed("etcd").startEtcd(ctx)
		etcd := &system{name: "etcd", nodes: pids(e.members...), others: pids(), findLeader: e.findLeader, do: e.putAtLeader}
		rows = append(rows, row{etcd, 64, false}, row{etcd, 1, false})
	}
	b.measureRows(ctx, rows...)
}

// idle measures three nodes with four participants, after some transactions.
func idle(ctx context.Context, b *bench) {
	c := b.newTestbed("idle").startCluster(ctx, localcluster.Config{Participants: kvPair})
	s := c.system("concordat", c.atLeader, pids(c.startNoopPair(ctx)...), noopBranches(noopPair, payloadBytes))
	b.warmUp(ctx, s, 1, b.Warmup)
	b.turn(0)
	sleep(ctx, 2*b.Duration)
	for round := range b.Rounds {
		start := time.Now()
		before := usageOf(s)
		b.turn(round) // the other trees are idle too, so their turns count
		sleep(ctx, b.Duration)
		// A short round can fall between two heartbeats, and nothing can be compared with zero.
		until(ctx, "an idle node has run", func(context.Context) (bool, error) { return usageOf(s).nodes > before.nodes, nil })
		b.add(s.name, "idle", idleCPU, 100*(usageOf(s).nodes-before.nodes).Seconds()/time.Since(start).Seconds())
	}
}

// scale measures transactions with more branches and with larger payloads, once each.
func scale(ctx context.Context, b *bench) {
	c := b.newTestbed("scale").startCluster(ctx, localcluster.Config{})
	var names []string
	for i := range fsm.MaxBranches {
		names = append(names, fmt.Sprintf("noop-%02d", i+1))
	}
	p := c.startNoops(ctx, names...)
	for _, shape := range [][2]int{{2, payloadBytes}, {8, payloadBytes}, {fsm.MaxBranches, payloadBytes}, {2, 4096}, {2, fsm.MaxPayloadBytes}} {
		s := c.system(fmt.Sprintf("%d branches of %d B", shape[0], shape[1]), c.atLeader, pids(p), noopBranches(names[:shape[0]], shape[1]))
		b.measure(ctx, s, clients(64), 64, 3*b.Duration)
	}
}

// The systems of tlsCost.
const withTLS, withoutTLS = "with TLS", "without TLS"

// tlsCost compares two clusters that differ only in --insecure.
func tlsCost(ctx context.Context, b *bench) {
	start := func(name string) *system {
		bed := b.newTestbed(name)
		bed.insecure = name == withoutTLS
		c := bed.startCluster(ctx, localcluster.Config{})
		return c.system(name, c.atLeader, pids(c.startNoopPair(ctx)...), noopBranches(noopPair, payloadBytes))
	}
	with, without := start(withTLS), start(withoutTLS)
	b.measureRows(ctx, row{with, 64, false}, row{without, 64, false})
}
