package main

import (
	"context"
	"errors"
	"slices"
	"time"
)

// The systems of tlsCost, and the figure of an idle node.
const (
	withTLS    = "with TLS"
	withoutTLS = "without TLS"
	idleCPU    = "% of a CPU, per node"
)

// tlsClients are the numbers of clients with which tlsCost measures.
var tlsClients = []int{1, 64}

// tlsCost compares two clusters that differ only in --insecure: first idle, then under load in turn.
func tlsCost(ctx context.Context, b *bench) error {
	var systems []*system
	for _, name := range []string{withTLS, withoutTLS} {
		s, err := b.newTestbed(name)
		if err != nil {
			return err
		}
		defer b.closeTestbed(s)
		s.insecure = name == withoutTLS
		started, err := startConcordat(ctx, s)
		if err != nil {
			return err
		}
		started[0].name = name
		systems = append(systems, started[0])
	}
	for _, s := range systems {
		if err := b.measureIdle(ctx, s); err != nil {
			return err
		}
	}
	for range 3 * b.rounds { // the difference is small, so it needs more rounds
		slices.Reverse(systems)
		for _, n := range tlsClients {
			for _, s := range systems {
				if err := b.measure(ctx, s, clients(n), n, 0); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

// measureIdle adds the mean CPU usage and the largest memory of the nodes without load.
func (b *bench) measureIdle(ctx context.Context, s *system) error {
	start := time.Now()
	before, err1 := processUsage(s.nodes())
	sleep(ctx, 7*b.duration) // /proc counts in steps of 10 ms
	after, err2 := processUsage(s.nodes())
	b.results.add(s.name, "idle", idleCPU, 100*(after.cpu-before.cpu).Seconds()/time.Since(start).Seconds()/nodes)
	b.results.add(s.name, "idle", memory, after.memory/mebibyte)
	return errors.Join(err1, err2)
}
