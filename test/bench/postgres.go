package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/node/local"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/dbserver"
)

const (
	sessions = 64   // of the loop by hand in each database
	accounts = 4096 // used in turn, so that no transaction waits for a row
)

// work is the statement of a transfer in each of the two databases.
var work = [2]string{"UPDATE acct SET balance = balance - 1 WHERE id = ", "UPDATE acct SET balance = balance + 1 WHERE id = "}

// startPostgres starts two databases of one server, which Concordat and a loop by hand use in turn.
func startPostgres(ctx context.Context, s *testbed) ([]*system, error) {
	server, err := dbserver.StartPostgres(map[string]string{
		"max_connections": strconv.Itoa(5 * sessions), "max_prepared_transactions": strconv.Itoa(5 * sessions), "shared_buffers": "'256MB'",
	})
	if err != nil {
		return nil, err
	}
	s.atEnd(server.Close)
	c, err := s.startCluster(ctx, nil)
	if err != nil {
		return nil, err
	}
	var dsns [2]string
	var agents []*local.Process
	names := [2]string{"ledger-1", "ledger-2"}
	free, err := freeAddresses(len(names))
	if err != nil {
		return nil, err
	}
	for i, name := range names {
		db, err := server.NewDatabase(ctx)
		if err != nil {
			return nil, err
		}
		dsns[i] = server.DSN(db, db)
		if err := createAccounts(ctx, dsns[i]); err != nil {
			return nil, err
		}
		p, err := s.start(name, s.binary, []string{
			"participant", "postgres", "--name", name, "--listen", free[i], "--nodes", strings.Join(c.Addresses(), ","),
		}, []string{"CONCORDAT_DSN=" + dsns[i]})
		if err != nil {
			return nil, err
		}
		agents = append(agents, p)
	}
	if err := c.awaitReachable(ctx, names[:]...); err != nil {
		return nil, err
	}
	pairs, err := s.connectByHand(ctx, dsns)
	if err != nil {
		return nil, err
	}
	branch := func(i int, number uint64) *pb.Branch {
		return &pb.Branch{Participant: names[i], Payload: workPayload(i, number)}
	}
	concordat := c.system("concordat-postgres", c.atLeader, func() []int { return append(server.Processes(), pids(agents...)()...) },
		func(_ int, number uint64) []*pb.Branch { return []*pb.Branch{branch(0, number), branch(1, number)} })
	byHand := &system{name: "postgres-by-hand", nodes: none, others: server.Processes, do: pairs.transfer}
	concordat.maxClients, byHand.maxClients = sessions, sessions
	return []*system{byHand, concordat}, nil
}

// workPayload returns work[i] as the payload of a branch.
func workPayload(i int, number uint64) []byte {
	payload, _ := json.Marshal(map[string]any{"statements": []any{ // cannot fail
		map[string]any{"sql": work[i] + "$1", "args": []any{number % accounts}, "rows": 1},
	}})
	return payload
}

func createAccounts(ctx context.Context, dsn string) error {
	conn, err := pgx.Connect(ctx, dsn)
	if err != nil {
		return err
	}
	_, err = conn.Exec(ctx, fmt.Sprintf(`CREATE TABLE acct (id int PRIMARY KEY, balance bigint NOT NULL);
		INSERT INTO acct SELECT n, 0 FROM generate_series(0, %d) n`, accounts-1))
	return errors.Join(err, conn.Close(ctx))
}

// sessionPairs are free sessions in both databases.
type sessionPairs chan [2]*pgx.Conn

func (s *testbed) connectByHand(ctx context.Context, dsns [2]string) (sessionPairs, error) {
	pairs := make(sessionPairs, sessions)
	for range sessions {
		var pair [2]*pgx.Conn
		for i, dsn := range dsns {
			conn, err := pgx.Connect(ctx, dsn)
			if err != nil {
				return nil, err
			}
			s.atEnd(func() error { return conn.Close(context.Background()) })
			pair[i] = conn
		}
		pairs <- pair
	}
	return pairs, nil
}

// transfer prepares in both databases concurrently and then commits in both, each in one round
// trip. It has no crash recovery.
func (p sessionPairs) transfer(ctx context.Context, _ int, number uint64) error {
	pair := <-p
	defer func() { p <- pair }()
	both := func(sql func(i int) string) error {
		exec := func(i int) error {
			_, err := pair[i].Exec(ctx, sql(i), pgx.QueryExecModeSimpleProtocol)
			return err
		}
		second := make(chan error, 1)
		go func() { second <- exec(1) }()
		return errors.Join(exec(0), <-second)
	}
	id := func(i int) string { return fmt.Sprintf("'hand-%d-%d'", number, i) } // unique in the whole server
	if err := both(func(i int) string {
		return fmt.Sprintf("BEGIN; %s%d; PREPARE TRANSACTION %s", work[i], number%accounts, id(i))
	}); err != nil {
		return err
	}
	return both(func(i int) string { return "COMMIT PREPARED " + id(i) })
}
