// Package settle finishes the transactions of a development cluster, without waiting for their timeouts.
package settle

import (
	"context"
	"fmt"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// timeout bounds each wait. Settling takes milliseconds, unless a database is down.
	timeout      = 15 * time.Second
	pollInterval = 50 * time.Millisecond
)

// All settles every transaction. databases names the participants that are SQL databases.
func All(ctx context.Context, c *client.Client, databases []string) error {
	if err := Prepared(ctx, c, databases, func(Run) bool { return true }); err != nil {
		return err
	}
	return Submitted(ctx, c)
}

// Submitted waits until every participant has applied the decision of every transaction in the log.
func Submitted(ctx context.Context, c *client.Client) error {
	return await(ctx, func(ctx context.Context) error {
		page, err := c.List(ctx, &pb.ListRequest{Unfinished: true, Limit: 1})
		if err != nil || len(page.GetTransactions()) == 0 {
			return err
		}
		return fmt.Errorf("transaction %s has not finished", page.GetTransactions()[0].GetId())
	})
}

// Run identifies one run of the transaction ID.
type Run struct{ ID, Name string }

// Prepared waits until the databases have no prepared branch of the selected runs. It releases those runs,
// which is safe at any time: a run that was submitted follows its decision, and any other rolls back (A3).
func Prepared(ctx context.Context, c *client.Client, databases []string, selected func(Run) bool) error {
	return await(ctx, func(ctx context.Context) (pending error) {
		for _, name := range databases { // one that is down must not keep the others locked
			if err := release(ctx, c, name, selected); err != nil {
				pending = fmt.Errorf("participant %s: %w", name, err)
			}
		}
		return pending
	})
}

// release releases the selected runs that have a prepared branch in a database. It returns nil only if there is none.
func release(ctx context.Context, c *client.Client, database string, selected func(Run) bool) (pending error) {
	// The client retries until its deadline, so leave time for the other databases.
	listing, cancel := context.WithTimeout(ctx, timeout/3)
	defer cancel()
	census, err := c.Census(listing, database)
	if err != nil {
		return err
	}

	for _, branch := range census.GetPrepared() {
		isApplicationBranch := branch.GetOwner() == pb.PreparedTransaction_OURS && branch.GetRun() != ""
		if !isApplicationBranch || !selected(Run{ID: branch.GetId(), Name: branch.GetRun()}) {
			continue
		}
		if _, err := c.Release(ctx, &pb.ReleaseRequest{Id: branch.GetId(), Run: branch.GetRun()}); err != nil {
			return err
		}
		pending = fmt.Errorf("a branch of transaction %s is still prepared", branch.GetId())
	}
	return pending
}

// await repeats try until it returns nil. After the timeout, it returns the last error that says what is pending.
func await(ctx context.Context, try func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	pending := try(ctx)
	for pending != nil && retry.Sleep(ctx, pollInterval) == nil {
		if err := try(ctx); err == nil || ctx.Err() == nil {
			pending = err
		}
	}
	return pending
}
