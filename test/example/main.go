// Command example is 'make example'. It installs the four services of docs/examples/booking, books flights through them
// while it kills processes, and prints an audit. It exits with 1 unless the audit passes. Run it in the top directory.
//
//	main.go      the order of events
//	services.go  installing and starting the services, their databases and the cluster
//	load.go      the clients
//	audit.go     comparing the databases with what the clients were told
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
	"time"

	"github.com/concordat-tx/concordat/cmd/concordat/local"
)

const (
	// patience limits each wait. It allows for a JVM that starts on a busy machine.
	patience = 5 * time.Minute
	// progress is the number of flights that must be booked before and after each kill.
	progress = 50
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	dir, err := os.MkdirTemp("", "concordat-example-")
	if err == nil {
		err = run(ctx, dir)
	}
	if err != nil {
		fmt.Fprintf(os.Stderr, "The example has failed: %v\nThe logs are in %s.\n", err, dir)
		os.Exit(1)
	}
	_ = os.RemoveAll(dir)
}

func run(ctx context.Context, dir string) error {
	if err := install(ctx); err != nil {
		return err
	}
	s := &system{dir: dir}
	defer s.close()
	if err := s.start(ctx); err != nil {
		return err
	}
	logFile, err := os.Create(filepath.Join(dir, "clients.log"))
	if err != nil {
		return err
	}
	defer logFile.Close()
	l := startLoad(ctx, s.trips.url(), logFile)
	defer l.cancel(nil)
	if err := s.killUnderLoad(ctx, l); err != nil {
		return err
	}
	if err := l.finish(); err != nil {
		return err
	}
	a, err := s.audit(ctx, l.outcomes)
	if err != nil {
		return err
	}
	return a.report(os.Stdout)
}

// killUnderLoad kills a service, the leader and the caller. Flights must be booked before and after each kill.
func (s *system) killUnderLoad(ctx context.Context, l *load) error {
	step := func(event string, action func() error) error {
		fmt.Printf("  %-59s", event)
		defer fmt.Println()
		began, failedBefore := time.Now(), l.count(failed)
		if err := action(); err != nil {
			return err
		}
		before := l.count(booked)
		err := s.await(ctx, "flights are booked", func() bool { return l.count(booked) >= before+progress })
		fmt.Printf("%d booked and %d failed in %.1f s", l.count(booked)-before, l.count(failed)-failedBefore, time.Since(began).Seconds())
		return err
	}
	fmt.Printf("\n%d clients book flights. trips calls seats, tickets and seats again, and tickets calls miles.\n", clients)
	if err := step("Everything runs.", func() error { return nil }); err != nil {
		return err
	}
	if err := step("The service miles is killed with kill -9, and restarted.", s.miles.restart); err != nil {
		return err
	}
	leader, err := s.cluster.AwaitLeader(ctx)
	if err != nil {
		return err
	}
	if err := step("The leader, "+leader.ID+", is killed with kill -9, and stays down.", leader.Kill); err != nil {
		return err
	}
	return step("The caller, trips, is killed with kill -9, and restarted.", s.trips.restart)
}

// await waits until done returns true. It fails at once if a process has crashed.
func (s *system) await(ctx context.Context, what string, done func() bool) error {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	var crashed error
	err := local.Poll(ctx, func() bool {
		for _, p := range s.processes {
			crashed = errors.Join(crashed, p.Crashed())
		}
		return crashed != nil || done()
	})
	if err != nil {
		return fmt.Errorf("waiting until %s: %w", what, err)
	}
	return crashed
}
