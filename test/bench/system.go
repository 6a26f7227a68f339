package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"time"

	"github.com/concordat-tx/concordat/node/local"
)

const (
	nodes = 3 // in every replicated system
	// Every system is called over the same number of connections.
	connections, callersPerConnection = 4, 64

	startTimeout = 60 * time.Second
	callTimeout  = 30 * time.Second
	pollTimeout  = 2 * time.Second
)

// system is a system under test.
type system struct {
	name string
	// fixedClients, if not 0, is the only number of clients to measure it with. It runs when the others have 64.
	fixedClients int
	// do runs one operation. Each operation has a unique number.
	do func(ctx context.Context, caller int, number uint64) error
	// begin, if not nil, replaces do. Only the function that it returns counts as latency.
	begin func(ctx context.Context, number uint64) (commit func(context.Context) error, err error)
	// nodes are the replicas; others are the processes that they need: participants, databases.
	nodes, others func() []int
	// findLeader is called before each measurement, since calls go to the leader; may be nil.
	findLeader func(context.Context) error
	// unfinished returns the number of transactions that are still in phase 2; may be nil.
	unfinished func(context.Context) (int, error)
}

// clientCount returns the number of clients to use when the other systems have others, or 0 to skip s.
func (s *system) clientCount(others int) int {
	switch {
	case s.fixedClients > 0 && others == 64:
		return s.fixedClients
	case s.fixedClients > 0:
		return 0
	}
	return others
}

// drain waits until the system has finished all transactions.
func (s *system) drain(ctx context.Context) error {
	if s.unfinished == nil {
		return nil
	}
	return until(ctx, s.name+" has finished all transactions", func(ctx context.Context) (bool, error) {
		n, err := s.unfinished(ctx)
		return n == 0, err
	})
}

// testbed owns the processes and the directory of one experiment.
type testbed struct {
	*bench
	binary   string // the concordat program
	dir      string
	insecure bool           // Concordat runs without TLS and access control
	cleanup  []func() error // in reverse order
}

func (b *bench) newTestbed(name string) (*testbed, error) {
	s := &testbed{bench: b, binary: b.binary, dir: filepath.Join(b.dir, name)}
	return s, os.Mkdir(s.dir, 0o700)
}

func (s *testbed) atEnd(f func() error) { s.cleanup = append(s.cleanup, f) }

// close stops the processes and deletes the directory.
func (s *testbed) close() error {
	var errs []error
	for i := len(s.cleanup) - 1; i >= 0; i-- {
		errs = append(errs, s.cleanup[i]())
	}
	if err := errors.Join(errs...); err != nil {
		return err
	}
	return os.RemoveAll(s.dir)
}

func (s *testbed) start(name, program string, args, env []string) (*local.Process, error) {
	p := local.NewProcess(name, program, s.dir, args, env)
	if err := p.Start(); err != nil {
		return nil, err
	}
	s.atEnd(func() error {
		_ = p.Resume() // a paused process cannot end
		return p.Stop(10 * time.Second)
	})
	return p, nil
}

// startSelf starts this program in a role.
func (s *testbed) startSelf(name, role string, args ...string) (*local.Process, error) {
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	return s.start(name, self, append([]string{role}, args...), nil)
}

// freeAddresses returns loopback addresses where no process listens.
func freeAddresses(n int) (found []string, err error) {
	for range n {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return nil, err
		}
		defer l.Close() // when all are found
		found = append(found, l.Addr().String())
	}
	return found, nil
}

// until polls ok until it returns true or startTimeout expires.
func until(ctx context.Context, what string, ok func(context.Context) (bool, error)) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	for {
		try, cancelTry := context.WithTimeout(ctx, pollTimeout)
		done, err := ok(try)
		cancelTry()
		if done && err == nil {
			return nil
		}
		if ctx.Err() != nil {
			return fmt.Errorf("waiting until %s: %w", what, errors.Join(ctx.Err(), err))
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
func pids(list ...*local.Process) func() []int {
	return func() (ids []int) {
		for _, p := range list {
			ids = append(ids, p.PID())
		}
		return ids
	}
}
