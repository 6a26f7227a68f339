package main

import (
	"database/sql"
	"errors"
	"os"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

const pollInterval = 100 * time.Millisecond

// relay publishes the outbox, until the broker or the database fails. It uses only local transactions, so its pool is
// not wrapped. Several processes can run it at once.
func relay(b *broker) error {
	db, err := sql.Open("pgx", os.Getenv("ORDERS_DSN"))
	if err != nil {
		return err
	}
	defer db.Close()

	for {
		if err := publishNext(b, db); errors.Is(err, sql.ErrNoRows) {
			time.Sleep(pollInterval)
		} else if err != nil {
			return err
		}
	}
}

// publishNext publishes one event and deletes its row. It returns sql.ErrNoRows if there is none.
func publishNext(b *broker, db *sql.DB) error {
	tx, err := db.Begin()
	if err != nil {
		return err
	}
	defer tx.Rollback()

	// Rows do not commit in the order of their ids, so always search from the start.
	const next = "SELECT id, message_id, body FROM outbox ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED"
	var id int64
	var event amqp.Publishing
	if err := tx.QueryRow(next).Scan(&id, &event.MessageId, &event.Body); err != nil {
		return err
	}

	if err := b.publish(eventsQueue, event); err != nil {
		return err
	}

	// After a crash at this point, the event is published again with the same message id.
	if _, err := tx.Exec("DELETE FROM outbox WHERE id = $1", id); err != nil {
		return err
	}
	return tx.Commit()
}
