package postgres_test

import (
	"context"
	"encoding/json"
	"errors"
	"log"
	"net"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/postgres"
)

// book takes a seat, and returns how many are left. Concordat prepares and ends the transaction.
func book(ctx context.Context, tx pgx.Tx, w participant.Work) ([]byte, error) {
	var b struct{ Flight string }
	if err := json.Unmarshal(w.Payload, &b); err != nil {
		return nil, participant.Refuse("not a booking: %v", err)
	}
	var left int
	err := tx.QueryRow(ctx, "UPDATE flight SET free = free - 1 WHERE name = $1 AND free > 0 RETURNING free", b.Flight).Scan(&left)
	if errors.Is(err, pgx.ErrNoRows) {
		return nil, participant.Refuse("%s is full", b.Flight)
	} else if err != nil {
		return nil, err
	}
	return json.Marshal(left)
}

// This is a complete participant service. Its database needs max_prepared_transactions above 0.
func Example() {
	ctx := context.Background()
	store, err := postgres.Open(ctx, postgres.Options{Name: "seats", DSN: "postgres://seats@db.example/seats?sslmode=verify-full", Work: book})
	if err != nil {
		log.Fatal(err)
	}
	defer store.Close()
	listener, err := net.Listen("tcp", ":7302")
	if err != nil {
		log.Fatal(err)
	}
	err = participant.Serve(ctx, participant.Config{
		Store:    store,
		Nodes:    []string{"n1.example:7001", "n2.example:7001", "n3.example:7001"},
		Listener: listener, Advertise: "service.example:7302",

		Credentials: "participant-seats.pem", // from 'concordat cert issue participant seats'
	})
	if err != nil {
		log.Fatal(err)
	}
}
