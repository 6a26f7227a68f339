// Command payments charges passengers, with database/sql and MySQL.
package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"net/http"
	"os"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	_ "github.com/go-sql-driver/mysql" // the driver "mysql"
)

type payment struct {
	Booking, Payer string
	Amount         int64
}

var errDeclined = errors.New("the payment is declined")

// pay transfers the amount from the payer to the airline, and returns the payer's new balance.
func pay(ctx context.Context, db *sql.DB, p payment) (balance int64, err error) {
	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		return 0, err
	}
	defer tx.Rollback()
	err = tx.QueryRowContext(ctx, "SELECT balance FROM account WHERE name = ? FOR UPDATE", p.Payer).Scan(&balance)
	switch {
	case errors.Is(err, sql.ErrNoRows):
		return 0, fmt.Errorf("%w: %s has no account", errDeclined, p.Payer)
	case err != nil:
		return 0, err
	case balance < p.Amount:
		return 0, fmt.Errorf("%w: %s has %d but needs %d", errDeclined, p.Payer, balance, p.Amount)
	}
	if _, err := tx.ExecContext(ctx, "INSERT INTO payment VALUES (?, ?, ?)", p.Booking, p.Payer, p.Amount); err != nil {
		return 0, err
	}
	const add = "UPDATE account SET balance = balance + ? WHERE name = ?"
	if _, err := tx.ExecContext(ctx, add, -p.Amount, p.Payer); err != nil {
		return 0, err
	}
	if _, err := tx.ExecContext(ctx, add, p.Amount, "airline"); err != nil {
		return 0, err
	}
	return balance - p.Amount, tx.Commit() // the work stays invisible until the caller commits
}

func charge(db *sql.DB) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var p payment
		if json.NewDecoder(r.Body).Decode(&p) != nil || p.Booking == "" || p.Amount <= 0 {
			http.Error(w, "send a booking, a payer and a positive amount", http.StatusBadRequest)
			return
		}
		switch balance, err := pay(r.Context(), db, p); {
		case errors.Is(err, errDeclined):
			http.Error(w, err.Error(), http.StatusUnprocessableEntity)
		case err != nil:
			http.Error(w, err.Error(), http.StatusInternalServerError)
		default:
			fmt.Fprintln(w, balance)
		}
	}
}

func main() {
	listen := flag.String("listen", "127.0.0.1:7502", "address to serve HTTP on")
	flag.Parse()
	db, err := sql.Open("mysql", os.Getenv("PAYMENTS_DSN"))
	if err != nil {
		log.Fatal(err)
	}

	// A charge outside a transaction would commit without its seat.
	service, err := concordat.NewService(concordat.ServiceConfig{Name: "payments", Default: concordat.Route{Incoming: concordat.Require}})
	if err != nil {
		log.Fatal(err)
	}
	http.Handle("POST /charge", charge(concordat.WrapDB(db)))
	log.Fatal(http.ListenAndServe(*listen, service.Middleware(http.DefaultServeMux)))
}
