package main

import (
	"context"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"

	"github.com/concordat-tx/concordat/sdk/go/concordatpgx"
)

// The rest of this file is the code of docs/guides/job-queues.md.

type Confirmation struct{ Order int64 }

func (Confirmation) Kind() string { return "confirmation" }

// withoutNotify is a driver with which River sends no NOTIFY. The option PollOnly alone would only stop its LISTEN.
type withoutNotify struct{ *riverpgxv5.Driver }

func (withoutNotify) SupportsListenNotify() bool { return false }

// newQueue takes the pool that is not wrapped. Call Start on the result in the processes that work the jobs.
func newQueue(raw *pgxpool.Pool) (*river.Client[pgx.Tx], error) {
	workers := river.NewWorkers()
	river.AddWorker(workers, river.WorkFunc(func(ctx context.Context, job *river.Job[Confirmation]) error {
		return sendConfirmation(ctx, job.Args.Order)
	}))

	return river.NewClient(withoutNotify{riverpgxv5.New(raw)}, &river.Config{
		PollOnly: true,
		Queues:   map[string]river.QueueConfig{river.QueueDefault: {MaxWorkers: 10}},
		Workers:  workers,
	})
}

func placeOrder(ctx context.Context, pool *concordatpgx.Pool, queue *river.Client[pgx.Tx], order int64) error {
	return pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, "INSERT INTO orders (id) VALUES ($1)", order); err != nil {
			return err
		}
		_, err := queue.InsertTx(ctx, tx, Confirmation{Order: order}, nil)
		return err
	})
}
