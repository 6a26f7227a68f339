package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"maps"
	"os"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	amqp "github.com/rabbitmq/amqp091-go"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

var (
	errDuplicate = errors.New("the message has already taken effect")
	errRejected  = errors.New("the order is rejected")
)

type consumer struct {
	broker        *broker
	client        *concordat.Client
	orders, stock *sql.DB
}

// consume handles one message at a time, until the broker fails. Several processes can run it at once.
func consume(b *broker) error {
	client, err := concordat.NewClient(concordat.Config{})
	if err != nil {
		return err
	}
	defer client.Close()

	orders, err := sql.Open("pgx", os.Getenv("ORDERS_DSN"))
	if err != nil {
		return err
	}
	orders = concordat.WrapDB(orders)
	defer orders.Close()

	stock, err := sql.Open("mysql", os.Getenv("STOCK_DSN"))
	if err != nil {
		return err
	}
	stock = concordat.WrapDB(stock)
	defer stock.Close()

	c := consumer{broker: b, client: client, orders: orders, stock: stock}
	deliveries, err := b.subscribe(ordersQueue)
	if err != nil {
		return err
	}
	for message := range deliveries {
		if err := c.handle(message); err != nil {
			return err
		}
	}
	return errUnsubscribed
}

// handle runs a message's transaction, and only then answers the broker.
func (c *consumer) handle(message amqp.Delivery) error {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()

	_, err := c.client.Transaction(ctx, func(ctx context.Context) error {
		return c.placeOrder(ctx, message.MessageId, message.Body)
	}, concordat.WithName("place an order"), concordat.WithIsolation(sql.LevelReadCommitted))

	switch {
	case err == nil, errors.Is(err, errDuplicate):
		return message.Ack(false)

	case isHeuristic(err):
		return c.moveTo(heuristicQueue, message, err)

	case isPoison(err):
		return c.moveTo(deadLetterQueue, message, err)

	default:
		// An outage, an overload or an unknown outcome. If the transaction has committed after all, the next delivery
		// finds its row in the inbox.
		log.Printf("requeuing message %q: %v", message.MessageId, err)
		time.Sleep(retryDelay)
		const requeue = true
		return message.Reject(requeue)
	}
}

// moveTo publishes a copy of a failed message, and then acknowledges the original.
func (c *consumer) moveTo(queue string, message amqp.Delivery, cause error) error {
	log.Printf("%s gets message %q: %v", queue, message.MessageId, cause)

	// RabbitMQ also routes by the CC header, and could send the copy back to the queue that it came from.
	headers := amqp.Table{}
	maps.Copy(headers, message.Headers)
	delete(headers, "CC")
	headers["error"] = fmt.Sprintf("%.500s", cause) // it can quote the body, and all headers must fit in one frame

	// Also copy any other properties that your producers set.
	failed := amqp.Publishing{MessageId: message.MessageId, ContentType: message.ContentType, Headers: headers, Body: message.Body}
	if err := c.broker.publish(queue, failed); err != nil {
		return err
	}
	return message.Ack(false)
}

// placeOrder writes the inbox row, the order and its event to PostgreSQL, and reduces the stock in MySQL.
func (c *consumer) placeOrder(ctx context.Context, messageID string, body []byte) error {
	var order struct {
		Item     string `json:"item"`
		Quantity int32  `json:"quantity"`
	}
	if err := json.Unmarshal(body, &order); err != nil {
		return fmt.Errorf("%w: %w", errRejected, err)
	}

	// If the transaction of an earlier delivery is still undecided, this statement waits for it.
	inserted, err := execute(ctx, c.orders, "INSERT INTO inbox (message_id) VALUES ($1) ON CONFLICT DO NOTHING", messageID)
	if err != nil {
		return err
	}
	if inserted == 0 {
		return errDuplicate
	}

	var event string
	const insertOrder = "INSERT INTO orders (item, quantity) VALUES ($1, $2) RETURNING to_jsonb(orders)"
	if err := c.orders.QueryRowContext(ctx, insertOrder, order.Item, order.Quantity).Scan(&event); err != nil {
		return err
	}
	if _, err := c.orders.ExecContext(ctx, "INSERT INTO outbox (body) VALUES ($1)", event); err != nil {
		return err
	}

	const reduceStock = "UPDATE stock SET quantity = quantity - ? WHERE item = ? AND quantity >= ?"
	updated, err := execute(ctx, c.stock, reduceStock, order.Quantity, order.Item, order.Quantity)
	if err != nil {
		return err
	}
	if updated == 0 {
		return fmt.Errorf("%w: %q is out of stock", errRejected, order.Item)
	}
	return nil
}

// execute returns the number of rows that a statement has changed.
func execute(ctx context.Context, db *sql.DB, statement string, args ...any) (int64, error) {
	result, err := db.ExecContext(ctx, statement, args...)
	if err != nil {
		return 0, err
	}
	return result.RowsAffected()
}

// isPoison reports whether the message itself has caused err.
func isPoison(err error) bool {
	if e, ok := errors.AsType[*pgconn.PgError](err); ok {
		const dataException, checkViolation = "22", "23514" // a class of SQLSTATE, and one code
		return strings.HasPrefix(e.Code, dataException) || e.Code == checkViolation
	}
	return errors.Is(err, errRejected)
}

// isHeuristic reports whether the transaction may have committed only in part. The inbox then proves nothing, and an
// operator must check the data.
func isHeuristic(err error) bool {
	e, ok := errors.AsType[*concordat.Error](err)
	return ok && strings.HasPrefix(e.Reason, "HEURISTIC")
}
