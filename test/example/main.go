// Command example is 'make example'. It installs the four services of docs/examples/booking, and makes one booking that
// commits and one that rolls back. It exits with 1 unless the databases agree. Run it in the top directory.
// TestAllOrNothing in test/sdk kills services in the four languages under load.
//
//	main.go      the order of events
//	services.go  installing and starting the services, their databases and the cluster
//	bookings.go  the two bookings, and what they leave in the databases
package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
)

// patience limits each wait. It allows for a JVM that starts on a busy machine.
const patience = 5 * time.Minute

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

	fmt.Println("\nFor a booking, trips calls seats, tickets and seats again, and tickets calls miles. Bob has too few miles.")
	if err := s.book(ctx, "ann", http.StatusCreated); err != nil {
		return err
	}
	if err := s.book(ctx, "bob", http.StatusUnprocessableEntity); err != nil {
		return err
	}
	if err := s.checkDatabases(ctx); err != nil {
		return err
	}
	fmt.Println("\nAnn's booking is in all four databases, and Bob's is in none.")
	return nil
}

// await waits until done returns true. It fails at once if a process has crashed.
func (s *system) await(ctx context.Context, what string, done func() bool) error {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	var crashed error
	err := localcluster.Poll(ctx, func() bool {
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
