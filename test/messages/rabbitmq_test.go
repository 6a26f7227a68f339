//go:build soak

package messages

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	amqp "github.com/rabbitmq/amqp091-go"

	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/document"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/overlay"
	"github.com/concordat-tx/concordat/test/support/seed"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// Apart from the installation, only the directory and the ports differ from the pages.
func TestRabbitMQPage(t *testing.T) {
	testgroup.RabbitMQ(t)
	dir := dbserver.OpenTemp(t)
	must(t, os.Chmod(dir, 0o777|os.ModeSticky)) // it stands in for /tmp
	t.Cleanup(func() { document.StopPostgres(filepath.Join(dir, "tutorial-postgres")) })

	replace := append(freePorts(t, append([]string{"7306", "7432"}, brokerPorts...)...),
		"/tmp/", dir+"/", "make build\n", "", "$PWD/bin", cluster.Program(""), "concordat dev --", "concordat dev --port 0 --")
	const setup = "docs/start/setup.md: "

	terminal := document.Open(t, root)
	for _, block := range document.Blocks(t, root, replace, setup+"Build Concordat", setup+"Create the databases", examplePage) {
		terminal.Run(block, nil)
	}
}

func TestRabbitMQExactlyOnce(t *testing.T) {
	testgroup.RabbitMQ(t)
	s := openShop(t, startSystem(t), startBroker(t))

	for _, scenario := range []func(*shop){missingQueue, lateCommit, unknownCommit, unknownRollback, overload, outage, unconfirmedEvent} {
		scenario(s)
		for id := range s.sent {
			s.awaitRelayed(id) // so that the next fault meets the next message
		}
	}
	heuristicOutcome(s)
	kills(s)

	for kind, which := range s.check() {
		t.Errorf("%s: %q", kind, which)
	}
}

// Each bug breaks one rule of the guide, and check must notice the consequence.
func TestRabbitMQSeededBugs(t *testing.T) {
	testgroup.RabbitMQ(t)
	sys, broker := startSystem(t), startBroker(t)

	for _, bug := range []struct {
		name      string
		scenario  func(*shop)
		violation string
		edit      overlay.Edit
	}{
		{"no deduplication", unknownCommit, repeated,
			overlay.Replace("consumer.go", "inserted == 0", "inserted < 0")},
		{"acknowledges before the commit", unknownRollback, lost,
			overlay.Replace("broker.go", "autoAck = false", "autoAck = true")},
		{"dead-letters after any error", overload, misrouted,
			overlay.Replace("consumer.go", "case isPoison(err):", "case true:")},
		{"publishes inside the transaction", unknownRollback, rollbackPublished,
			overlay.Before("consumer.go", "const reduceStock", "c.broker.publish(eventsQueue, amqp.Publishing{MessageId: event, Body: []byte(event)})")},
		{"does not wait for the confirm", unconfirmedEvent, unpublished,
			overlay.Replace("broker.go", "confirmation.WaitContext(ctx)", "confirmation != nil, error(nil)")},
		{"publishes without the mandatory flag", missingQueue, unpublished,
			overlay.Replace("broker.go", "mandatory = true", "mandatory = false")},
		{"reuses a message id", lateCommit, misidentified,
			overlay.Replace("relay.go", "id, message_id,", "id, 'constant',")},
		{"resumes from the last id", lateCommit, unpublished,
			overlay.Replace("relay.go", "SELECT id, message_id, body FROM outbox",
				"SELECT set_config('relay.last', id::text, false) AS last, message_id, body FROM outbox WHERE id > coalesce(current_setting('relay.last', true), '0')::int")},
	} {
		t.Run(bug.name, func(t *testing.T) {
			s := openShop(t, sys, broker, bug.edit)
			bug.scenario(s)
			if violations := s.check(); violations[bug.violation] == nil {
				t.Errorf("want a message that %s, but found %q", bug.violation, violations)
			}
		})
	}
}

func unknownCommit(s *shop) {
	s.sendWith(loseResponses, order("unknown-commit"))
	s.awaitFailure("unknown-commit", "unknown outcome")
}

func unknownRollback(s *shop) {
	s.sendWith(loseRequests, order("unknown-rollback"))
	s.awaitFailure("unknown-rollback", "unknown outcome")
}

func overload(s *shop) {
	s.sendWith(reportOverload, order("overload"))
	s.awaitFailure("overload", "OVERLOADED")
}

func heuristicOutcome(s *shop) {
	m := order("heuristic")
	m.failsTo = heuristicQueue
	s.sendWith(reportHeuristicAbort, m)
	s.awaitFailure(m.id, "HEURISTIC")
}

// outage stops the whole cluster until a message has failed.
func outage(s *shop) {
	for _, n := range s.cluster.Nodes {
		s.cluster.Kill(n.Process)
	}
	s.send(order("outage"))
	s.awaitFailure("outage", "")
	s.cluster.StartAll()
}

// missingQueue deletes the queue of events, so it must come before the first event.
func missingQueue(s *shop) {
	s.broker.deleteQueue(s.t, eventsQueue)
	s.send(order("unroutable"))
	s.awaitRelayed("unroutable")
	s.restart(s.relay) // so that even a relay that has noticed nothing declares the queue again
}

// lateCommit commits an event after the relay has published one with a higher id.
func lateCommit(s *shop) {
	proceed := make(chan struct{})
	s.sendWith(delayCommit(proceed), order("late"))
	s.send(order("early")) // RabbitMQ gives it to the next consumer
	s.awaitRelayed("early")
	close(proceed)
}

// unconfirmedEvent kills the broker after the relay has sent it an event, and before it has read that event.
func unconfirmedEvent(s *shop) {
	s.broker.syncQueueNames()

	proceed := make(chan struct{})
	s.sendWith(delayCommit(proceed), order("unconfirmed"))
	s.broker.pause(s.t)
	close(proceed)

	eventually.True(s.t, "the relay has sent the event", func() bool {
		return s.isRelayed("unconfirmed") || strings.Contains(readFile(s.t, s.relay.Log), "did not confirm")
	})
	s.broker.killAndRestart(s.t)
}

// kills sends 1,000 orders in batches, along with duplicates and poison messages. It kills a process during each batch.
func kills(s *shop) {
	consumer := func() { s.restart(s.consumers[seed.Rand.IntN(len(s.consumers))]) }
	relay := func() { s.restart(s.relay) }
	leader := func() { s.restart(s.cluster.MustLead().Process) }
	broker := func() { s.broker.killAndRestart(s.t) }
	victims := []func(){consumer, relay, leader, consumer, broker, relay, consumer, leader}

	poisons := []string{
		`not JSON: %s`,
		`{"item": "%s", "quantity": -1}`,
		`{"item": "%s\u0000", "quantity": 1}`,
		`{"item": "%s", "quantity": 101}`, // fails in MySQL, after its event is in the outbox
	}
	s.send(message{id: "", body: order("").body, failsTo: deadLetterQueue})
	s.send(message{id: "carbon-copy", headers: amqp.Table{"CC": []any{ordersQueue}}, body: "not JSON", failsTo: deadLetterQueue})

	const batches, batchSize = 25, 40
	for i := range batches {
		id := fmt.Sprint("poison-", i)
		batch := []message{{id: id, body: fmt.Sprintf(poisons[i%len(poisons)], id), failsTo: deadLetterQueue}}
		for j := range batchSize {
			m := order(fmt.Sprintf("batch-%d-%d", i, j))
			batch = append(batch, m)
			if j%10 == 0 {
				batch = append(batch, m) // two consumers get these at about the same time
			}
		}
		s.send(batch...)

		progress := seed.Rand.IntN(batchSize / 4)
		eventually.True(s.t, "the batch is under way", func() bool {
			return s.postgres.hasRows(s.t, "SELECT 1 FROM orders WHERE item LIKE $1 OFFSET $2", fmt.Sprintf("batch-%d-%%", i), progress)
		})
		victims[i%len(victims)]()
	}
}
