package main

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/postgres"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/test/dbserver"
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
	server, err := dbserver.StartPostgres(nil)
	if err != nil {
		return nil, err
	}
	s.atEnd(server.Close)
	c, err := s.startCluster(ctx, nil)
	if err != nil {
		return nil, err
	}
	names, stores := []string{"ledger-1", "ledger-2"}, [2]*postgres.Store{}
	for i, name := range names {
		if stores[i], err = s.serveLedger(ctx, c, server, name); err != nil {
			return nil, err
		}
	}
	submitted, interactive := c.system("submitted", nil, server.Processes, nil), c.system("interactive", nil, server.Processes, nil)
	submitted.begin = func(_ context.Context, number uint64) (func(context.Context) error, error) {
		var req client.Request
		for i, name := range names {
			req.Branches = append(req.Branches, client.Branch{Participant: name, Payload: workPayload(i, number)})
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
	return []*system{submitted, interactive}, c.awaitReachable(ctx, names...)
}

// serveLedger serves a new database as a participant in this process.
func (s *testbed) serveLedger(ctx context.Context, c *cluster, server *dbserver.Postgres, name string) (*postgres.Store, error) {
	db, err := server.NewDatabase(ctx)
	if err != nil {
		return nil, err
	}
	store, err := postgres.Open(ctx, postgres.Options{Name: name, DSN: server.DSN(db, db)})
	if err != nil {
		return nil, err
	}
	serving, stop := context.WithCancel(ctx)
	served := make(chan error)
	go func() {
		served <- participant.Serve(serving, participant.Service{
			Config: participant.Config{Name: name, ResourceManager: store}, Nodes: c.Addresses(), Listen: "127.0.0.1:0",
		})
	}()
	s.atEnd(func() error {
		defer store.Close()
		stop()
		return <-served
	})
	return store, createAccounts(ctx, server.DSN(db, db))
}
