// Command profiles is a participant backed by the embedded key-value store. Its business logic is in recordTrip.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/kv"
	"github.com/concordat-tx/concordat/rpc/kvop"
)

// trip is this service's payload.
type trip struct{ Booking, Flight, Passenger string }

// recordTrip adds the booking to the passenger's profile. Every key that tx accesses stays locked until the
// decision, even across restarts, so readers never see uncommitted changes.
func recordTrip(tx *kv.Tx, payload []byte) (result []byte, err error) {
	var t trip
	if err := json.Unmarshal(payload, &t); err != nil || t.Booking == "" || t.Flight == "" || t.Passenger == "" {
		return nil, participant.Refuse("invalid trip: %s", payload)
	}
	if err := tx.Append(t.Passenger+"/bookings", kvop.Text(t.Booking)); err != nil {
		return nil, err
	}
	trips, err := tx.Add(t.Passenger+"/trips", 1, nil, nil)
	if err != nil {
		return nil, err
	}
	return fmt.Appendf(nil, "trip %d of %s", trips, t.Passenger), tx.Put(t.Passenger+"/last", kvop.Text(t.Flight))
}

func main() {
	listen := flag.String("listen", "127.0.0.1:7303", "gRPC listen address")
	nodes := flag.String("nodes", "127.0.0.1:7001", "comma-separated host:port addresses of one or more nodes")
	data := flag.String("data", "profiles.db", "data directory")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := serve(ctx, *listen, strings.Split(*nodes, ","), *data); err != nil {
		log.Fatal("profiles: ", err)
	}
}

// serve runs the participant.
func serve(ctx context.Context, listen string, nodes []string, data string) (err error) {
	store, err := kv.Open(data, kv.Options{Name: "profiles", Handler: recordTrip})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, store.Close()) }()
	return participant.Serve(ctx, participant.Service{
		Config: participant.Config{Name: "profiles", ResourceManager: store, Logger: hclog.Default()},
		Nodes:  nodes, Listen: listen,
	})
}
