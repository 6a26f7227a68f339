package main

import (
	"context"
	"fmt"
	"os"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivermigrate"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/sdk/go/concordatpgx"
)

// orderStep is the step "order". It is nil unless QUEUE is set.
var orderStep func(ctx context.Context, order int64) error

// openQueue sets up the job queue of orders.go. A worker also creates its tables.
func openQueue(c poolConfig, isWorker bool) error {
	ctx := context.Background()
	raw, err := pgxpool.New(ctx, fmt.Sprintf("postgres://%s:%s@%s:%d/%s?sslmode=disable", c.User, c.Password, c.Host, c.Port, c.Database))
	if err != nil {
		return err
	}
	queue, err := newQueue(raw)
	if err != nil {
		return err
	}

	pool := concordatpgx.Wrap(raw, concordat.WithParticipant(c.Participant))
	orderStep = func(ctx context.Context, order int64) error { return placeOrder(ctx, pool, queue, order) }
	if !isWorker {
		return nil
	}

	migrator, err := rivermigrate.New(riverpgxv5.New(raw), nil)
	if err != nil {
		return err
	}
	if _, err := migrator.Migrate(ctx, rivermigrate.DirectionUp, nil); err != nil {
		return err
	}
	return queue.Start(ctx)
}

func sendConfirmation(_ context.Context, order int64) error {
	response, err := plain.Post(fmt.Sprint(os.Getenv("MAIL_URL"), "/", order), "", nil)
	if err != nil {
		return err
	}
	return response.Body.Close()
}
