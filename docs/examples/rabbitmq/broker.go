package main

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

const (
	ordersQueue     = "orders"
	eventsQueue     = "orders.placed"
	deadLetterQueue = "orders.dead"      // had no effect, and can be replayed
	heuristicQueue  = "orders.heuristic" // may have had a partial effect, and must not be replayed

	// prefetch is more than 1, so that other messages get past one that is requeued again and again.
	prefetch = 10
)

var errUnsubscribed = errors.New("the subscription has ended")

// A broker is a channel to RabbitMQ, for use by one goroutine. Discard it after an error.
type broker struct {
	channel  *amqp.Channel
	returned chan amqp.Return
}

// withBroker connects, declares the queues and calls work. When the connection closes, RabbitMQ requeues the messages
// that work has not acknowledged.
func withBroker(work func(*broker) error) error {
	conn, err := amqp.Dial(os.Getenv("AMQP_URL"))
	if err != nil {
		return err
	}
	defer func() { _ = conn.CloseDeadline(time.Now().Add(time.Second)) }()

	channel, err := conn.Channel()
	if err != nil {
		return err
	}
	if err := channel.Confirm(false); err != nil {
		return err
	}

	// A quorum queue syncs a message to disk before it confirms it. Its default delivery limit would discard good messages
	// during an outage, and only since RabbitMQ 4.0 does -1 mean no limit.
	arguments := amqp.Table{"x-queue-type": "quorum", "x-delivery-limit": math.MaxInt32}
	for _, queue := range []string{ordersQueue, eventsQueue, deadLetterQueue, heuristicQueue} {
		const durable = true
		if _, err := channel.QueueDeclare(queue, durable, false, false, false, arguments); err != nil {
			return err
		}
	}
	return work(&broker{channel: channel, returned: channel.NotifyReturn(make(chan amqp.Return, 1))})
}

// subscribe returns the messages of a queue. Each must be acknowledged.
func (b *broker) subscribe(queue string) (<-chan amqp.Delivery, error) {
	if err := b.channel.Qos(prefetch, 0, false); err != nil {
		return nil, err
	}
	const autoAck = false
	return b.channel.Consume(queue, "", autoAck, false, false, false, nil)
}

// publish returns nil only if RabbitMQ has stored the message in the queue.
func (b *broker) publish(queue string, message amqp.Publishing) error {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()

	const mandatory = true
	message.DeliveryMode = amqp.Persistent
	confirmation, err := b.channel.PublishWithDeferredConfirmWithContext(ctx, "", queue, mandatory, false, message)
	if err != nil {
		return err
	}

	confirmed, err := confirmation.WaitContext(ctx)
	if err != nil || !confirmed {
		return fmt.Errorf("the broker did not confirm message %q", message.MessageId)
	}

	// RabbitMQ also confirms a message that it could not route, but returns it first.
	if len(b.returned) > 0 {
		return fmt.Errorf("the queue %s does not exist", queue)
	}
	return nil
}
