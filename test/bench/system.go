package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
)

const (
	nodes = 3
	// Calls over gRPC are spread over several connections.
	connections, callersPerConnection = 4, 64

	startTimeout = 60 * time.Second
	callTimeout  = 30 * time.Second
	pollTimeout  = 2 * time.Second
)

// system is a system under test.
type system struct {
	name string
	// do runs one operation. Each operation has a unique number.
	do func(ctx context.Context, caller int, number uint64) error
	// nodes are the replicas; others are the processes that they need: participants, databases.
	nodes, others func() []int
	// applications are the processes that run the operations, unless this one does.
	applications []int
	// findLeader is called before each measurement, since calls go to the leader; may be nil.
	findLeader func(context.Context)
	// unfinished returns the number of transactions that are still in phase 2; may be nil.
	unfinished func(context.Context) (int, error)
}

// drain waits until the system has finished all transactions.
func (s *system) drain(ctx context.Context) {
	if s.unfinished != nil {
		until(ctx, s.name+" has finished all transactions", func(ctx context.Context) (bool, error) {
			n, err := s.unfinished(ctx)
			return n == 0, err
		})
	}
}

// failure is the panic of check.
type failure struct{ error }

// check ends the enclosing try if there is an error. Only the goroutine that called try may use it.
func check(err error) {
	if err != nil {
		panic(failure{err})
	}
}

// must is check for a call with a result.
func must[T any](v T, err error) T {
	check(err)
	return v
}

// try calls f and returns the error of its first check that fails.
func try(f func()) (err error) {
	defer func() {
		switch p := recover().(type) {
		case nil:
		case failure:
			err = p.error
		default:
			panic(p)
		}
	}()
	f()
	return nil
}

// testbed is a directory for the processes of one cluster.
type testbed struct {
	*bench
	dir string
}

func (b *bench) newTestbed(name string) *testbed {
	s := &testbed{bench: b, dir: filepath.Join(b.Dir, name)}
	check(os.Mkdir(s.dir, 0o700))
	return s
}

func (s *testbed) start(name, program string, args ...string) *localcluster.Process {
	p := localcluster.NewProcess(name, program, s.dir, args, nil)
	check(p.Start())
	s.atEnd(func() error { return p.Stop(10 * time.Second) })
	return p
}

// freeAddresses returns loopback addresses that are reserved until the experiment ends.
func (b *bench) freeAddresses(n int) (found []string) {
	for range n {
		port, reservation, err := localcluster.ReservePort()
		check(err)
		b.atEnd(reservation.Close)
		found = append(found, fmt.Sprint("127.0.0.1:", port))
	}
	return found
}

// until polls ok until it returns true. It fails after startTimeout.
func until(ctx context.Context, what string, ok func(context.Context) (bool, error)) {
	untilWithin(ctx, startTimeout, what, ok)
}

func untilWithin(ctx context.Context, limit time.Duration, what string, ok func(context.Context) (bool, error)) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	for {
		poll, cancelPoll := context.WithTimeout(ctx, pollTimeout)
		done, err := ok(poll)
		if cancelPoll(); done && err == nil {
			return
		}
		if ctx.Err() != nil {
			check(fmt.Errorf("waiting until %s: %w", what, errors.Join(ctx.Err(), err)))
		}
		sleep(ctx, 10*time.Millisecond)
	}
}

// sleep waits for d or until ctx ends.
func sleep(ctx context.Context, d time.Duration) {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
}

// pids returns the process ids at the time of each call.
func pids(list ...*localcluster.Process) func() []int {
	return func() (ids []int) {
		for _, p := range list {
			ids = append(ids, p.PID())
		}
		return ids
	}
}

// joinPIDs returns the process ids of two groups.
func joinPIDs(first, second func() []int) func() []int {
	return func() []int { return slices.Concat(first(), second()) }
}
