package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime/debug"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/cluster/backup"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/bench/noop"
)

// maxMemory is what a node may need at full retention, in MiB.
const maxMemory = 300

// retention measures nodes that keep as many finished transactions and outcomes as their limits allow: under load,
// and while one restarts. The outcomes come from a backup, which is much faster to fill than a cluster.
func retention(ctx context.Context, b *bench) {
	c := b.newTestbed("retention").startCluster(ctx, localcluster.Config{ServerArgs: []string{"--retention-outcomes", strconv.Itoa(b.Outcomes)}})
	file := filepath.Join(b.Dir, "backup")
	check(os.WriteFile(file, must(c.clients[c.leader][0].Backup(ctx)), 0o600))
	for _, n := range c.Nodes {
		check(errors.Join(n.Kill(), os.RemoveAll(filepath.Join(c.bed.dir, n.ID))))
	}
	check(backup.Restore(withOutcomes(file, b.Outcomes), filepath.Join(c.bed.dir, c.Nodes[0].ID), c.Nodes[0].ID, "benchmark"))
	debug.FreeOSMemory()
	for i, n := range c.Nodes { // the others join the first
		check(n.Start())
		c.clients[i] = c.bed.connectTo(n) // the old ones remember an index from before the restore
		c.findLeader(ctx)
	}
	c.awaitCaughtUp(ctx)
	logf("the nodes have %d outcomes", b.Outcomes)
	s := c.submittingToNoops(ctx)
	b.warmUp(ctx, s, 1, b.Warmup)
	condition := fmt.Sprintf("%d outcomes kept", b.Outcomes)
	peak := peakMemory(ctx, c.nodes, func() {
		repeat(ctx, min(b.Outcomes, fsm.DefaultRetentionCount), 256, func(caller, number int) error { return s.do(ctx, caller, uint64(number)) })
		b.measure(ctx, s, condition, 64, 6*b.Duration)
	})
	b.add(s.name, condition, peakUnderLoad, peak)
	for range min(3, b.Rounds) {
		c.findLeader(ctx)
		follower := c.nodes[(c.leader+1)%nodes]
		check(follower.Kill())
		restart := peakMemory(ctx, []*localcluster.Process{follower}, func() {
			killed := time.Now()
			check(follower.Start())
			c.awaitCaughtUp(ctx)
			b.add(s.name, condition, untilRestarted, time.Since(killed).Seconds())
			b.warmUp(ctx, s, 64, 6*b.Duration)
		})
		b.add(s.name, condition, peakAtRestart, restart)
		peak = max(peak, restart)
	}
	if peak > maxMemory {
		check(fmt.Errorf("a node needed %.0f MiB; the limit is %d", peak, maxMemory))
	}
}

// withOutcomes returns the state of a backup with n outcomes of refused ids, which take as much memory as any others.
func withOutcomes(file string, n int) *fsm.Machine {
	m, _, err := backup.ReadFile(file)
	check(err)
	for m.OutcomeCount() < n {
		var commands []*fsmpb.Command
		for i := range min(1000, n-m.OutcomeCount()) {
			commands = append(commands, &fsmpb.Command{Kind: &fsmpb.Command_Refuse{Refuse: &fsmpb.Refuse{Id: fmt.Sprint("refused-", m.Index(), "-", i)}}})
		}
		commands = append(commands, &fsmpb.Command{Kind: &fsmpb.Command_Forget{Forget: &fsmpb.Forget{Retention: &fsmpb.Retention{Outcomes: uint64(n)}}}})
		if rejection := must(m.Apply(m.Index()+1, 1, must(fsm.EncodeBatch(1, commands))))[0].Rejection; rejection != nil {
			check(fmt.Errorf("refuse an id: %v", rejection))
		}
	}
	return m
}

// peakMemory returns the most MiB that one of the processes has while f runs, without file-backed pages.
func peakMemory(ctx context.Context, processes []*localcluster.Process, f func()) (peak float64) {
	ctx, cancel := context.WithCancel(ctx)
	var sampler sync.WaitGroup
	defer sampler.Wait()
	defer cancel()
	sampler.Go(func() {
		for ; ctx.Err() == nil; sleep(ctx, 10*time.Millisecond) {
			_ = try(func() { peak = max(peak, usageOf(&system{nodes: pids(processes...), others: pids()}).memory/mebibyte) }) // fails while one is down
		}
	})
	f()
	return // the sampler sets peak
}

// repeat calls do for each number below n, from so many goroutines. Each tolerates three errors: a leader may change.
func repeat(ctx context.Context, n, goroutines int, do func(caller, number int) error) {
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	var callers sync.WaitGroup
	for caller := range goroutines {
		callers.Go(func() {
			for number, failures := caller, 0; number < n && ctx.Err() == nil; {
				if err := do(caller, number); err == nil {
					number += goroutines
				} else if failures++; failures > 3 {
					fail(err)
				}
			}
		})
	}
	callers.Wait()
	check(context.Cause(ctx))
}

// submittingToNoops starts two participants that do nothing, and returns a system that submits transactions for them.
func (c *cluster) submittingToNoops(ctx context.Context) *system {
	names := []string{"noop-1", "noop-2"}
	p := c.bed.start("noops", must(os.Executable()), noop.Role, "-listen", strings.Join(c.bed.freeAddresses(len(names)), ","),
		"-name", strings.Join(names, ","), "-dir", c.bed.dir, "-nodes", strings.Join(c.Addresses(), ","))
	c.awaitReachable(ctx, names...)

	payload := []byte(`"` + strings.Repeat("x", 62) + `"`)
	branches := []*pb.Branch{{Participant: names[0], Payload: payload}, {Participant: names[1], Payload: payload}}
	s := c.system("concordat", pids(p))
	s.do = func(ctx context.Context, caller int, _ uint64) error {
		r, err := c.atLeader()[caller/callersPerConnection%connections].Submit(ctx, &pb.SubmitRequest{Branches: branches})
		if err == nil && r.GetOutcome() != pb.Outcome_COMMIT {
			err = fmt.Errorf("%v: %v", r.GetOutcome(), r.GetReason())
		}
		return err
	}
	return s
}
