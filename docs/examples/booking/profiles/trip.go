package main

import (
	"encoding/json"
	"fmt"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/kv"
	"github.com/concordat-tx/concordat/rpc/kvop"
)

// trip is this service's request.
type trip struct{ Booking, Flight, Passenger string }

// recordTrip adds the booking to the passenger's profile. Every key that tx accesses stays locked until the
// decision, even across restarts, so readers never see uncommitted changes.
func recordTrip(tx *kv.Tx, request []byte) (result string, err error) {
	var t trip
	if err := json.Unmarshal(request, &t); err != nil || t.Booking == "" || t.Flight == "" || t.Passenger == "" {
		return "", participant.Refuse("invalid trip: %s", request)
	}
	if err := tx.Append(t.Passenger+"/bookings", kvop.Text(t.Booking)); err != nil {
		return "", err
	}
	trips, err := tx.Add(t.Passenger+"/trips", 1, nil, nil)
	if err != nil {
		return "", err
	}
	return fmt.Sprintf("trip %d of %s", trips, t.Passenger), tx.Put(t.Passenger+"/last", kvop.Text(t.Flight))
}
