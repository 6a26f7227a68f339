//go:build soak

package messages

import (
	"cmp"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	amqp "github.com/rabbitmq/amqp091-go"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/overlay"
)

const (
	example     = "docs/examples/rabbitmq"
	examplePage = example + "/README.md"

	ordersQueue     = "orders"
	eventsQueue     = "orders.placed"
	deadLetterQueue = "orders.dead"
	heuristicQueue  = "orders.heuristic"
)

// A shop runs the example on empty tables and queues, and remembers what it has sent.
type shop struct {
	*system
	t         *testing.T
	broker    *broker
	proxy     *proxy
	consumers []*localcluster.Process
	relay     *localcluster.Process

	sent map[string]message // by id
}

type message struct {
	id, body string
	headers  amqp.Table
	failsTo  string // if set, the message must have no effect, and end in this queue
}

// order returns an order for an item named like the message, so that both databases show the effect of each message.
func order(id string) message {
	return message{id: id, body: fmt.Sprintf(`{"item": %q, "quantity": 1}`, id)}
}

func buildExample(t *testing.T, edits []overlay.Edit) string {
	source := filepath.Join(root, example)
	patches, err := overlay.Write(source, t.TempDir(), "", edits)
	must(t, err)

	program := cluster.Program("shop")
	run(t, "go", "build", "-C", source, "-overlay", patches, "-ldflags=-w", "-o", program)
	return program
}

func openShop(t *testing.T, sys *system, b *broker, edits ...overlay.Edit) *shop {
	s := &shop{system: sys, t: t, broker: b, proxy: startProxy(t, sys.cluster), sent: map[string]message{}}
	s.postgres.execute(t, "DROP TABLE IF EXISTS orders, inbox, outbox;\n"+readFile(t, root, example, "orders.sql"))
	s.mysql.execute(t, "DROP TABLE IF EXISTS stock;\n"+readFile(t, root, example, "stock.sql"))
	for _, queue := range []string{ordersQueue, eventsQueue, deadLetterQueue, heuristicQueue} {
		b.deleteQueue(t, queue)
	}

	program := buildExample(t, edits)
	env := []string{
		"AMQP_URL=" + b.url, "ORDERS_DSN=" + s.postgres.dsn, "STOCK_DSN=" + s.mysql.dsn,
		"CONCORDAT_HTTP_NODES=" + strings.Join(s.proxy.urls, ","), "CONCORDAT_CREDENTIALS=",
	}
	s.relay = start(t, "relay", program, []string{"relay"}, append(env, "PGAPPNAME=relay")...)
	for range 3 {
		s.consumers = append(s.consumers, start(t, "consumer", program, []string{"consume"}, env...))
	}

	eventually.True(t, "all consumers have subscribed", func() bool { return s.queue().Consumers == len(s.consumers) })
	eventually.True(t, "the relay polls", func() bool {
		return s.postgres.hasRows(t, "SELECT 1 FROM pg_stat_activity WHERE application_name = 'relay'")
	})
	return s
}

// restart kills a process, and starts it again.
func (s *shop) restart(p *localcluster.Process) {
	must(s.t, p.Kill())
	must(s.t, p.Start())
}

// queue returns the state of the queue of orders, which is zero until the example has declared it.
func (s *shop) queue() (state amqp.Queue) {
	s.broker.withChannel(s.t, func(channel *amqp.Channel) {
		state, _ = channel.QueueDeclarePassive(ordersQueue, true, false, false, false, nil)
	})
	return state
}

// send stocks 100 of each message's item, and returns when the broker has confirmed the messages.
func (s *shop) send(messages ...message) {
	for _, m := range messages {
		if _, isDuplicate := s.sent[m.id]; !isDuplicate {
			s.mysql.execute(s.t, "INSERT INTO stock VALUES (?, 100)", m.id)
			s.sent[m.id] = m
		}
	}

	s.broker.withChannel(s.t, func(channel *amqp.Channel) {
		must(s.t, channel.Confirm(false))
		confirms := channel.NotifyPublish(make(chan amqp.Confirmation, len(messages)))
		for _, m := range messages {
			publishing := amqp.Publishing{MessageId: m.id, Headers: m.headers, Body: []byte(m.body), DeliveryMode: amqp.Persistent}
			must(s.t, channel.PublishWithContext(s.t.Context(), "", ordersQueue, false, false, publishing))
		}
		for range messages {
			if confirm := <-confirms; !confirm.Ack {
				s.t.Fatal("the broker has refused a message")
			}
		}
	})
}

// sendWith sends a message whose first commit meets a fault. No other message may be about to commit.
func (s *shop) sendWith(f fault, m message) {
	s.proxy.inject(s.t, f, func() { s.send(m) })
}

// awaitFailure waits until a consumer has logged that a message has failed with the given cause.
func (s *shop) awaitFailure(id, cause string) {
	line := regexp.MustCompile(fmt.Sprintf("message %q: .*%s", id, cause))
	eventually.True(s.t, "a consumer logs "+line.String(), func() bool {
		return slices.ContainsFunc(s.consumers, func(p *localcluster.Process) bool { return line.MatchString(readFile(s.t, p.Log)) })
	})
}

// isRelayed reports whether an order has committed, and its event has left the outbox.
func (s *shop) isRelayed(id string) bool {
	return s.postgres.hasRows(s.t, "SELECT item FROM orders WHERE item = $1 EXCEPT SELECT body->>'item' FROM outbox", id)
}

func (s *shop) awaitRelayed(id string) {
	eventually.True(s.t, "the relay has published "+id, func() bool { return s.isRelayed(id) })
}

// The kinds of violation that check finds.
const (
	lost              = "had no effect"
	repeated          = "took effect too often"
	misrouted         = "ended in the wrong queue"
	misidentified     = "was published without a unique and stable id"
	unpublished       = "committed, but was not published"
	rollbackPublished = "was published, but did not commit"
)

// check waits until all messages are handled, and returns the violations by their kind.
func (s *shop) check() map[string][]string {
	eventually.True(s.t, "all messages are acknowledged", func() bool { return s.queue().Messages == 0 && s.broker.isEmpty(ordersQueue) })
	s.awaitSettled(s.t)
	s.send(order("last")) // the relay takes the lowest id first, so it is done when it has published this one
	s.awaitRelayed("last")
	s.awaitSettled(s.t)

	violations := map[string][]string{}
	reportIf := func(violated bool, kind, what string) {
		if violated {
			violations[kind] = append(violations[kind], what)
		}
	}

	failedTo := map[string]string{}
	for _, queue := range []string{deadLetterQueue, heuristicQueue} {
		for _, m := range s.broker.takeAll(s.t, queue) {
			failedTo[m.MessageId] = queue
			reportIf(s.sent[m.MessageId].failsTo != queue, misrouted, m.MessageId)
		}
	}

	ordered := s.postgres.counts(s.t, "SELECT item, count(*) FROM orders GROUP BY item")
	taken := s.mysql.counts(s.t, "SELECT item, 100 - quantity FROM stock")
	for id, m := range s.sent {
		want := 1
		if m.failsTo != "" {
			want = 0
		}
		reportIf(min(ordered[id], taken[id]) < want, lost, id)
		reportIf(max(ordered[id], taken[id]) > want, repeated, id)
		reportIf(failedTo[id] != m.failsTo, misrouted, id)
	}

	// Each run draws a new order id, so the event of a rolled-back run differs from that of its successful retry.
	committed := s.postgres.counts(s.t, "SELECT to_jsonb(orders), 1 FROM orders")
	events := s.broker.takeAll(s.t, eventsQueue)
	idOf, eventOf := map[string]string{}, map[string]string{}
	for _, m := range events {
		event := string(m.Body)
		idOf[event] = cmp.Or(idOf[event], m.MessageId)
		eventOf[m.MessageId] = cmp.Or(eventOf[m.MessageId], event)
		reportIf(m.MessageId == "" || idOf[event] != m.MessageId || eventOf[m.MessageId] != event, misidentified, event)
		reportIf(committed[event] == 0, rollbackPublished, event)
	}
	for event := range committed {
		_, published := idOf[event]
		reportIf(!published, unpublished, event)
	}

	s.t.Logf("%d messages: %d commits, %d failures, %d events", len(s.sent), len(committed), len(failedTo), len(events))
	return violations
}
