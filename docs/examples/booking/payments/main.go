// Command payments is a participant backed by MariaDB or MySQL. Its business logic is in pay.
package main

import (
	"context"
	"database/sql"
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
	"github.com/concordat-tx/concordat/participant/mysql"
)

// airline is the account that all payments go to.
const airline = "airline"

// payment is this service's payload.
type payment struct {
	Booking, Payer string
	Amount         int64
}

// pay transfers the amount from the payer to the airline. Every statement on conn is part of the branch. A
// failed statement aborts the branch even if its error is ignored.
func pay(ctx context.Context, conn *sql.Conn, w participant.Work) (result []byte, err error) {
	var p payment
	if err := json.Unmarshal(w.Payload, &p); err != nil || p.Booking == "" || p.Payer == "" || p.Amount <= 0 {
		return nil, participant.Refuse("invalid payment: %s", w.Payload)
	}
	var balance int64
	err = conn.QueryRowContext(ctx, "SELECT balance FROM account WHERE name = ? FOR UPDATE", p.Payer).Scan(&balance)
	switch {
	case errors.Is(err, sql.ErrNoRows):
		return nil, participant.Refuse("%s has no account", p.Payer)
	case err != nil:
		return nil, err // votes ABORTED with the database's error message
	case balance < p.Amount:
		// The client receives this message unchanged.
		return nil, participant.Refuse("%s has %d but needs %d", p.Payer, balance, p.Amount)
	}
	for _, step := range []struct {
		statement string
		args      []any
	}{
		{"INSERT INTO payment VALUES (?, ?, ?)", []any{p.Booking, p.Payer, p.Amount}},
		{"UPDATE account SET balance = balance - ? WHERE name = ?", []any{p.Amount, p.Payer}},
		// Every payment needs this row, and it stays locked until the decision, so update it last.
		{"UPDATE account SET balance = balance + ? WHERE name = ?", []any{p.Amount, airline}},
	} {
		if _, err := conn.ExecContext(ctx, step.statement, step.args...); err != nil {
			return nil, err
		}
	}
	return fmt.Appendf(nil, "%s has %d left", p.Payer, balance-p.Amount), nil
}

func main() {
	listen := flag.String("listen", "127.0.0.1:7302", "gRPC listen address")
	nodes := flag.String("nodes", "127.0.0.1:7001", "comma-separated host:port addresses of one or more nodes")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := serve(ctx, *listen, strings.Split(*nodes, ",")); err != nil {
		log.Fatal("payments: ", err)
	}
}

// serve runs the participant. The DSN comes from the environment because it contains a password.
func serve(ctx context.Context, listen string, nodes []string) (err error) {
	store, err := mysql.Open(ctx, mysql.Options{Name: "payments", DSN: os.Getenv("PAYMENTS_DSN"), Work: pay})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, store.Close()) }()
	return participant.Serve(ctx, participant.Service{
		Config: participant.Config{Name: "payments", ResourceManager: store, Logger: hclog.Default()},
		Nodes:  nodes, Listen: listen,
	})
}
