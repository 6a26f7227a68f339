package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// backlog stops a participant until many transactions wait for it. Then it kills the leader and resumes the
// participant. Making the backlog takes longer than finishing it, so each round starts from a copy of the data.
func backlog(ctx context.Context, b *bench) {
	limit := fmt.Sprint(2*b.InDoubt + 10_000)
	c := b.newTestbed("backlog").startCluster(ctx, localcluster.Config{
		ServerArgs: []string{"--max-in-flight", limit, "--max-undelivered", limit, "--max-in-flight-bytes", fmt.Sprint(1 << 30)},
	})
	noops := c.startNoopPair(ctx)
	branches := noopBranches(noopPair, payloadBytes)(0, 0)
	start := time.Now()
	check(noops[0].Pause())
	clients := c.bed.connect(c.Addresses())
	repeat(ctx, b.InDoubt, 512, func(caller, _ int) error {
		r, err := clients[caller%connections].Submit(ctx, &pb.SubmitRequest{Branches: branches, Timeout: durationpb.New(fsm.MinTimeout)})
		if err == nil && r.GetOutcome() != pb.Outcome_ABORT {
			err = fmt.Errorf("%v although a participant does not vote", r.GetOutcome())
		}
		return err
	})
	logf("%s: making the backlog took %s", b.Tree, time.Since(start).Round(time.Second))
	stop := func() {
		for _, p := range append(noops, c.nodes...) {
			if p.Running() {
				check(p.Kill())
			}
		}
	}
	stop()
	saved := filepath.Join(b.Dir, "saved")
	check(os.CopyFS(saved, os.DirFS(c.bed.dir)))
	for round := range b.Rounds {
		b.turn(round)
		for _, n := range c.Nodes {
			check(os.RemoveAll(filepath.Join(c.bed.dir, n.ID)))
			must(output(ctx, saved, "cp", "-r", n.ID, c.bed.dir))
		}
		must(output(ctx, saved, "bash", "-ec", `cp *.identity "$0"; find "$0" -type f -exec sync {} +`, c.bed.dir))
		b.finishBacklog(ctx, c, noops)
		stop()
	}
}

func (b *bench) finishBacklog(ctx context.Context, c *cluster, noops []*localcluster.Process) {
	for _, p := range noops {
		check(p.Start())
	}
	until(ctx, "the participant listens", func(context.Context) (bool, error) {
		conn, err := net.Dial("tcp", noops[0].Args()[2])
		return err == nil && conn.Close() == nil, err
	})
	check(noops[0].Pause())
	for _, p := range c.nodes {
		check(p.Start())
	}
	c.findLeader(ctx)
	c.awaitCaughtUp(ctx)
	c.awaitReachable(ctx, noopPair[1])
	s := c.system("concordat", nil, pids(noops[1]), nil)
	for range 100 { // until the leader has told the other participant, as it had before the restart
		before := usageOf(s)
		sleep(ctx, b.Warmup)
		if after := usageOf(s); after.nodes-before.nodes < b.Warmup/2 && after.others-before.others < b.Warmup/10 {
			break
		}
	}
	c.findLeader(ctx)
	var open int
	until(ctx, "the leader counts the unfinished transactions", func(ctx context.Context) (_ bool, err error) {
		open, err = c.unfinished(ctx)
		return true, err
	})
	if open < b.InDoubt {
		check(fmt.Errorf("%d of %d transactions are unfinished", open, b.InDoubt))
	}
	condition := fmt.Sprintf("%d in doubt", b.InDoubt)
	killed := time.Now()
	check(errors.Join(c.Nodes[c.leader].Kill(), noops[0].Resume()))
	s.drain(ctx)
	b.addTime(s.name, condition, untilDrained, time.Since(killed))
}
