// Command book books a flight in an interactive transaction: it calls three services and commits their work
// together. It exits with 0 if the flight is booked, 2 on a usage error, 3 if it is not booked, and 4 if the cluster is
// unavailable or the outcome is unknown. After 4, it is safe to retry with the same -id.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/docs/examples/booking/web"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
)

var (
	nodes     = flag.String("nodes", "127.0.0.1:7001", "comma-separated host:port addresses of one or more nodes")
	seats     = flag.String("seats", "127.0.0.1:7401", "HTTP address of the service seats")
	payments  = flag.String("payments", "127.0.0.1:7402", "HTTP address of the service payments")
	profiles  = flag.String("profiles", "127.0.0.1:7403", "HTTP address of the service profiles")
	id        = flag.String("id", "", "booking id; retries with the same id book only once")
	flight    = flag.String("flight", "", "flight number")
	passenger = flag.String("passenger", "", "passenger to book and charge")
	patience  = flag.Duration("patience", 10*time.Second, "how long to wait for the outcome")
)

// book reserves a seat, charges its price and records the trip. An error undoes the earlier steps.
func book(ctx context.Context, c *client.Client) (summary string, err error) {
	var seat struct {
		Name  string
		Price int64
	}
	var balance, trip string
	err = c.Transaction(ctx, func(ctx context.Context) error {
		booking := map[string]any{"booking": *id, "flight": *flight, "passenger": *passenger}
		if err := web.Post(ctx, *seats, booking, &seat); err != nil {
			return err
		}
		payment := map[string]any{"booking": *id, "payer": *passenger, "amount": seat.Price}
		if err := web.Post(ctx, *payments, payment, &balance); err != nil {
			return err
		}
		return web.Post(ctx, *profiles, booking, &trip)
	}, client.WithID(*id), client.WithWaitCompleted())
	return fmt.Sprintf("seat %s for %d; %s; %s", seat.Name, seat.Price, balance, trip), err
}

func main() {
	flag.Parse()
	c, err := client.New(strings.Split(*nodes, ","))
	if *id == "" || *flight == "" || *passenger == "" {
		err = errors.New("-id, -flight and -passenger are required")
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "book:", err)
		os.Exit(2)
	}
	ctx, cancel := context.WithTimeout(context.Background(), *patience)
	defer cancel()
	summary, err := book(ctx, c)
	_, unknown := errors.AsType[*rpc.UnknownOutcome](err)
	switch {
	case err == nil:
		fmt.Printf("booking %s: booked\n  %s\n", *id, summary)
	case errors.Is(err, client.ErrAlreadyCommitted):
		fmt.Printf("booking %s: booked\n  by an earlier call\n", *id)
	case unknown || rpc.FromError(err).Retryable():
		fmt.Fprintf(os.Stderr, "booking %s: retry with the same -id (%v)\n", *id, err)
		os.Exit(4)
	default:
		fmt.Printf("booking %s: not booked: %v\n", *id, err)
		os.Exit(3)
	}
}
