package main

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/rpc/client"
)

// The nodes batch more at a higher rate, so both forms are compared at the same one.
const steadyRate = 100

var steadyCondition = fmt.Sprintf("%d a second", steadyRate)

// interactiveCost compares interactive and submitted transactions with the same statements.
func interactiveCost(ctx context.Context, b *bench) error {
	s, err := b.newTestbed("interactive")
	if err != nil {
		return err
	}
	defer b.closeTestbed(s)
	systems, err := startInteractive(ctx, s)
	if err != nil {
		return err
	}
	for range b.rounds {
		for _, system := range systems {
			if err := errors.Join(b.measure(ctx, system, clients(1), 1, 0), b.measure(ctx, system, steadyCondition, 4, steadyRate)); err != nil {
				return err
			}
		}
		slices.Reverse(systems)
	}
	return nil
}

func startInteractive(ctx context.Context, s *testbed) ([]*system, error) {
	db, err := s.postgres()
	if err != nil {
		return nil, err
	}
	c, err := s.startCluster(ctx, nil)
	if err != nil {
		return nil, err
	}
	names := [2]string{"ledger-1", "ledger-2"}
	stores, err := s.serveLedgers(ctx, c, db, names)
	if err != nil {
		return nil, err
	}
	submitted, interactive := c.system("submitted", nil, db.processes, nil), c.system("interactive", nil, db.processes, nil)
	submitted.begin = func(_ context.Context, number uint64) (func(context.Context) error, error) {
		var req client.Request
		for i, name := range names {
			req.Branches = append(req.Branches, client.Branch{Participant: name, Payload: db.payload(i, number)})
		}
		return func(ctx context.Context) error {
			_, err := c.atLeader()[0].Submit(ctx, req)
			return err
		}, nil
	}
	interactive.begin = func(ctx context.Context, number uint64) (func(context.Context) error, error) {
		tx, err := c.atLeader()[0].Begin(ctx)
		for i := 0; i < len(stores) && err == nil; i++ {
			err = stores[i].Do(tx.Context(ctx), func(tx pgx.Tx) error {
				_, err := tx.Exec(ctx, work[i]+"$1", number%accounts)
				return err
			})
		}
		return tx.Commit, err
	}
	return []*system{submitted, interactive}, nil
}
