package main

import (
	"context"
	"encoding/json"
	"errors"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant"
)

// booking is this service's request. Each service defines its own format.
type booking struct {
	Booking, Flight, Passenger string
	Seat                       string // if empty, any free seat
}

// seat is its response.
type seat struct {
	Flight, Name string
	Price        int64
}

// reserveSeat assigns a seat. It must not commit or roll back tx: the change is committed only if all services
// vote PREPARED. The result is returned to the client.
func reserveSeat(ctx context.Context, tx pgx.Tx, request []byte) (s seat, err error) {
	var b booking
	if err := json.Unmarshal(request, &b); err != nil || b.Booking == "" || b.Flight == "" || b.Passenger == "" {
		return seat{}, participant.Refuse("invalid booking: %s", request)
	}
	// Skip seats that are locked by undecided bookings instead of waiting for them.
	err = tx.QueryRow(ctx, `SELECT flight, name, price FROM seat WHERE flight = $1 AND passenger IS NULL AND $2 IN ('', name)
		ORDER BY name LIMIT 1 FOR UPDATE SKIP LOCKED`, b.Flight, b.Seat).Scan(&s.Flight, &s.Name, &s.Price)
	if errors.Is(err, pgx.ErrNoRows) {
		return seat{}, noSeatError(ctx, tx, b)
	}
	if err != nil {
		return seat{}, err
	}
	_, err = tx.Exec(ctx, "UPDATE seat SET passenger = $3, booking = $4 WHERE flight = $1 AND name = $2",
		b.Flight, s.Name, b.Passenger, b.Booking)
	return s, err
}

// noSeatError explains why no seat is available. Refuse is final. Conflict means that other bookings have
// locked the remaining seats, and the transaction is retried until the caller's deadline.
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
