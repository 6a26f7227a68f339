// Command seats is a participant backed by PostgreSQL. Its business logic is in reserveSeat.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/hashicorp/go-hclog"
	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/postgres"
)

// booking is this service's payload. Each service defines its own format.
type booking struct {
	Booking, Flight, Passenger string
	Seat                       string // if empty, any free seat
}

// reserveSeat assigns a seat. It must not commit or roll back tx: the change is committed only if all services
// vote PREPARED. The result is returned to the client.
func reserveSeat(ctx context.Context, tx pgx.Tx, w participant.Work) (result []byte, err error) {
	var b booking
	if err := json.Unmarshal(w.Payload, &b); err != nil || b.Booking == "" || b.Flight == "" || b.Passenger == "" {
		return nil, participant.Refuse("invalid booking: %s", w.Payload)
	}
	// Skip seats that are locked by undecided bookings instead of waiting for them.
	var seat string
	err = tx.QueryRow(ctx, `SELECT name FROM seat WHERE flight = $1 AND passenger IS NULL AND $2 IN ('', name)
		ORDER BY name LIMIT 1 FOR UPDATE SKIP LOCKED`, b.Flight, b.Seat).Scan(&seat)
	if errors.Is(err, pgx.ErrNoRows) {
		return nil, noSeatError(ctx, tx, b)
	}
	if err != nil {
		return nil, err // votes ABORTED with the database's error message
	}
	_, err = tx.Exec(ctx, "UPDATE seat SET passenger = $3, booking = $4 WHERE flight = $1 AND name = $2",
		b.Flight, seat, b.Passenger, b.Booking)
	return []byte("seat " + seat + " on " + b.Flight), err
}

// noSeatError explains why no seat is available. APPLICATION is final. CONFLICT means that other bookings have
// locked the remaining seats, and the cluster retries until the caller's deadline.
func noSeatError(ctx context.Context, tx pgx.Tx, b booking) error {
	var seats, free int
	err := tx.QueryRow(ctx, "SELECT count(*), count(*) FILTER (WHERE passenger IS NULL) FROM seat WHERE flight = $1 AND $2 IN ('', name)",
		b.Flight, b.Seat).Scan(&seats, &free)
	switch {
	case err != nil:
		return err
	case free > 0:
		return participant.Conflict("the last free seats of %s are being booked", b.Flight)
	case seats == 0:
		return participant.Refuse("there is no such flight or seat: %s %s", b.Flight, b.Seat)
	case b.Seat != "":
		return participant.Refuse("seat %s on %s is taken", b.Seat, b.Flight)
	}
	return participant.Refuse("flight %s is full", b.Flight)
}

func main() {
	listen := flag.String("listen", "127.0.0.1:7301", "gRPC listen address")
	nodes := flag.String("nodes", "127.0.0.1:7001", "comma-separated host:port addresses of one or more nodes")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := serve(ctx, *listen, strings.Split(*nodes, ",")); err != nil {
		log.Fatal("seats: ", err)
	}
}

// serve runs the participant. The DSN comes from the environment because it contains a password.
func serve(ctx context.Context, listen string, nodes []string) error {
	store, err := postgres.Open(ctx, postgres.Options{Name: "seats", DSN: os.Getenv("SEATS_DSN"), Work: reserveSeat})
	if err != nil {
		return err
	}
	defer store.Close()
	return participant.Serve(ctx, participant.Service{
		Config: participant.Config{Name: "seats", ResourceManager: store, Logger: hclog.Default()},
		Nodes:  nodes, Listen: listen,
	})
}
