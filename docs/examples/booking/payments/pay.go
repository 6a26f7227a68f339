package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"

	"github.com/concordat-tx/concordat/participant"
)

// airline is the account that all payments go to.
const airline = "airline"

// payment is this service's request.
type payment struct {
	Booking, Payer string
	Amount         int64
}

// pay transfers the amount from the payer to the airline. Every statement on conn is part of the branch. A
// failed statement aborts the branch even if its error is ignored.
func pay(ctx context.Context, conn *sql.Conn, request []byte) (result string, err error) {
	var p payment
	if err := json.Unmarshal(request, &p); err != nil || p.Booking == "" || p.Payer == "" || p.Amount <= 0 {
		return "", participant.Refuse("invalid payment: %s", request)
	}
	var balance int64
	err = conn.QueryRowContext(ctx, "SELECT balance FROM account WHERE name = ? FOR UPDATE", p.Payer).Scan(&balance)
	switch {
	case errors.Is(err, sql.ErrNoRows):
		return "", participant.Refuse("%s has no account", p.Payer)
	case err != nil:
		return "", err
	case balance < p.Amount:
		// The client receives this message unchanged.
		return "", participant.Refuse("%s has %d but needs %d", p.Payer, balance, p.Amount)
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
			return "", err
		}
	}
	return fmt.Sprintf("%s has %d left", p.Payer, balance-p.Amount), nil
}
