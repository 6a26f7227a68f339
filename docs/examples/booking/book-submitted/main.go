// Command book-submitted books a flight with one request that has a payload for each service. It exits with
// 0 if the flight is booked, 1 if the request is invalid, 2 on a usage error, 3 if the transaction aborted, and
// 4 if the cluster is unavailable or the outcome is unknown. After 4, it is safe to retry with the same -id.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
)

// branch returns a branch with a JSON payload.
func branch(participant string, payload map[string]any) client.Branch {
	b, err := json.Marshal(payload)
	if err != nil {
		panic(err) // cannot happen with strings and numbers
	}
	return client.Branch{Participant: participant, Payload: b}
}

// book submits the transaction. It waits until every service has applied the decision or ctx expires, so that
// later reads see the booking.
func book(ctx context.Context, c *client.Client, id, flight, seat, passenger string, price int64) (*client.Response, error) {
	return c.Submit(ctx, client.Request{ID: id, WaitCompleted: true, Branches: []client.Branch{
		branch("seats", map[string]any{"booking": id, "flight": flight, "seat": seat, "passenger": passenger}),
		branch("payments", map[string]any{"booking": id, "payer": passenger, "amount": price}),
		branch("profiles", map[string]any{"booking": id, "flight": flight, "passenger": passenger}),
	}})
}

func main() {
	nodes := flag.String("nodes", "127.0.0.1:7001", "comma-separated host:port addresses of one or more nodes")
	id := flag.String("id", "", "booking id; retries with the same id book only once (default: generated)")
	flight := flag.String("flight", "", "flight number")
	seat := flag.String("seat", "", "seat (default: any)")
	passenger := flag.String("passenger", "", "passenger to book and charge")
	price := flag.Int64("price", 120, "ticket price")
	patience := flag.Duration("patience", 10*time.Second, "how long to wait for the outcome")
	flag.Parse()
	c, err := client.New(strings.Split(*nodes, ","))
	if err != nil {
		fmt.Fprintln(os.Stderr, "book-submitted:", err)
		os.Exit(2)
	}
	if *id == "" {
		*id, err = client.NewID()
	}
	ctx, cancel := context.WithTimeout(context.Background(), *patience)
	defer cancel()
	var resp *client.Response
	if err == nil {
		resp, err = book(ctx, c, *id, *flight, *seat, *passenger, *price)
	}
	os.Exit(report(*id, resp, err))
}

// report prints the outcome and each service's result, and returns the exit status.
func report(id string, resp *client.Response, err error) int {
	if unknown, ok := errors.AsType[*rpc.UnknownOutcome](err); ok {
		fmt.Fprintf(os.Stderr, "booking %s: the outcome is not known yet: retry with -id %s (%v)\n", id, id, unknown.Err)
		return 4
	}
	if abort, ok := errors.AsType[*client.AbortError](err); ok {
		fmt.Printf("booking %s: not booked: %s (%s)\n", id, abort.Message, abort.Reason)
		if abort.Participant != "" {
			fmt.Printf("  %-8s  refused\n", abort.Participant)
		}
		return 3
	}
	if err != nil { // rejected: no transaction was started
		fmt.Fprintf(os.Stderr, "booking %s: %v\n", id, err)
		if rpc.FromError(err).Retryable() {
			return 4
		}
		return 1
	}
	fmt.Printf("booking %s: booked\n", id)
	for _, service := range []string{"seats", "payments", "profiles"} {
		fmt.Printf("  %-8s  %s\n", service, cmp.Or(string(resp.Results[service]), "the result is no longer available"))
	}
	return 0
}
