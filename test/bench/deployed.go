package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/test/support/skip"
)

// deployed measures one client while a round trip between any two processes takes 1 ms. Then it counts the syncs
// that a commit waits for: it makes each of them longer, and divides the rise of the latency by theirs.
func deployed(ctx context.Context, b *bench) {
	check(skip.NeedsProgram("strace", "strace"))
	delay := delayLoopback(ctx)
	db := b.postgres()
	c, dsns := b.newTestbed("deployed").startLedgers(ctx, db)
	pools, own, services := c.interactive(db, dsns, c.keepLibrary())
	systems := []*system{
		db.byHand(ctx, dsns, 1), c.overHTTP("postgres-submitted", pids(), db.transfer), db.byHandInSteps(pools), own, services,
	}
	roundTrip := b.startEcho()
	for _, s := range systems {
		b.warmUp(ctx, s, 1, b.Duration)
	}
	for range b.Rounds {
		b.calibrate(delay, roundTrip, time.Millisecond)
		for _, s := range systems {
			b.measure(ctx, s, apart, 1, b.Duration)
		}
	}

	delay.Store(0)
	b.countSyncs(ctx, systems, b.Duration/30, func(d time.Duration, measure func()) {
		args := []string{"-f", "-qq", "-o", "/dev/null", "-e", "trace=fsync,fdatasync", "-e", fmt.Sprint("inject=fsync,fdatasync:delay_exit=", d.Microseconds())}
		processes := slices.Concat(db.processes(), pids(c.nodes...)())
		for _, pid := range processes {
			args = append(args, "-p", strconv.Itoa(pid))
		}
		strace := c.bed.start("strace", "strace", args...)
		until(ctx, "strace has attached", func(context.Context) (bool, error) {
			return procField(processes[len(processes)-1], "status", "TracerPid:") != 0, strace.Crashed()
		})
		measure()
		check(strace.Stop(startTimeout))
	})
	transferred(ctx, pools)
}

// calibrate adjusts the delay of each packet so that a round trip takes the wanted time, and records how long one then takes.
func (b *bench) calibrate(delay *atomic.Int64, roundTrip func(n int) time.Duration, wanted time.Duration) {
	for range 3 { // the kernel and the processes need a part of that time
		delay.Store(max(0, delay.Load()+int64(wanted-roundTrip(15))/2))
	}
	b.add("echo", wanted.String(), roundTripTime, milliseconds(roundTrip(25)))
}

// countSyncs measures commits, each at rest, while a sync takes one step and while it takes two. slowed calls measure
// while each sync is delayed by d.
func (b *bench) countSyncs(ctx context.Context, systems []*system, step time.Duration, slowed func(d time.Duration, measure func())) {
	latencies := [2]map[*system][]float64{{}, {}}
	for i := range latencies {
		slowed(time.Duration(i+1)*step, func() {
			for _, s := range systems {
				for range 1 + b.Rounds { // the first one checks its connections
					retry(ctx, s, func() {
						s.drain(ctx)
						start := time.Now()
						check(s.do(ctx, 0, uint64(start.UnixNano())))
						latencies[i][s] = append(latencies[i][s], milliseconds(time.Since(start)))
					})
				}
				s.drain(ctx)
			}
		})
	}
	for _, s := range systems {
		n := (median(latencies[1][s][1:]) - median(latencies[0][s][1:])) / milliseconds(step)
		b.add(s.name, apart, syncs, n)
		logf("%s waits for %.1f syncs", s.name, n)
	}
}

// startEcho returns a function that measures the median of n round trips over TCP.
func (b *bench) startEcho() func(n int) time.Duration {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	client := must(net.Dial("tcp", listener.Addr().String()))
	server := must(listener.Accept())
	b.atEnd(client.Close)
	go func() { _, _ = io.Copy(server, server) }()
	return func(n int) time.Duration {
		var times []float64
		for message := []byte{0}; len(times) < n; {
			start := time.Now()
			must(client.Write(message))
			must(client.Read(message))
			times = append(times, float64(time.Since(start)))
		}
		return time.Duration(median(times))
	}
}
