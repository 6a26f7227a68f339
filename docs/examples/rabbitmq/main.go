// Command rabbitmq takes orders from a queue, applies each to two databases exactly once, and publishes an event for
// it. README.md shows how to run it, and docs/guides/job-queues.md explains the design.
package main

import (
	"fmt"
	"log"
	"os"
	"time"

	_ "github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib"
	amqp "github.com/rabbitmq/amqp091-go"
)

const (
	timeout    = 5 * time.Second // for one transaction, or for one publisher confirm
	retryDelay = time.Second
)

func main() {
	var err error
	switch args := os.Args[1:]; {
	case len(args) == 1 && args[0] == "consume":
		keepRunning(consume)
	case len(args) == 1 && args[0] == "relay":
		keepRunning(relay)
	case len(args) == 3 && args[0] == "send":
		order := amqp.Publishing{MessageId: args[1], Body: []byte(args[2])}
		err = withBroker(func(b *broker) error { return b.publish(ordersQueue, order) })
	case len(args) == 2 && args[0] == "receive":
		err = withBroker(func(b *broker) error { return printNext(b, args[1]) })
	default:
		err = fmt.Errorf("usage: %s consume | relay | send ID BODY | receive QUEUE", os.Args[0])
	}
	if err != nil {
		log.Fatal(err)
	}
}

// keepRunning restarts work with a new connection whenever it fails.
func keepRunning(work func(*broker) error) {
	for {
		log.Printf("reconnecting: %v", withBroker(work))
		time.Sleep(retryDelay)
	}
}

// printNext waits for a message, prints it, and removes it from the queue.
func printNext(b *broker, queue string) error {
	deliveries, err := b.subscribe(queue)
	if err != nil {
		return err
	}

	message, ok := <-deliveries
	if !ok {
		return errUnsubscribed
	}
	fmt.Printf("%s: %s\n", queue, message.Body)
	return message.Ack(false)
}
