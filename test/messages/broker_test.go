//go:build soak

package messages

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	amqp "github.com/rabbitmq/amqp091-go"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/document"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// A broker is a RabbitMQ that was started with the commands of the example's page.
type broker struct {
	terminal *document.Terminal
	start    document.Block
	dir, url string
}

// brokerPorts are the page's ports for AMQP, for Erlang's distribution and for epmd.
var brokerPorts = []string{"7672", "7673", "7674"}

// freePorts returns pairs for document.Blocks that replace each port with a free one.
func freePorts(t *testing.T, ports ...string) []string {
	// It takes two steps, because a new port may contain the digits of an old one.
	var mark, fill []string
	for i, old := range ports {
		port, reservation, err := localcluster.ReservePort()
		must(t, err)
		t.Cleanup(func() { _ = reservation.Close() })

		placeholder := fmt.Sprintf("<port %d>", i)
		mark = append(mark, old, placeholder)
		fill = append(fill, placeholder, strconv.Itoa(port))
	}
	return append(mark, fill...)
}

func startBroker(t *testing.T) *broker {
	blocks := document.Blocks(t, root, freePorts(t, brokerPorts...), examplePage+": Start RabbitMQ")
	b := &broker{start: blocks[1], dir: t.TempDir()}
	b.terminal = document.Open(t, b.dir)
	b.terminal.Run(blocks[0], nil)
	b.terminal.Run(b.start, nil)
	b.url = b.output("echo amqp://127.0.0.1:$RABBITMQ_NODE_PORT")

	listeners := b.output(fmt.Sprintf(`epmd=$(jobs -p %%epmd) && ss -Hltnp | grep -E "pid=(%d|$epmd),"`, b.pid(t)))
	onLoopback := regexp.MustCompile(` (127\.0\.0\.1|\[::1\]):\d`)
	for listener := range strings.Lines(listeners) {
		if !onLoopback.MatchString(listener) {
			t.Fatalf("the broker listens beyond loopback:\n%s", listeners)
		}
	}
	return b
}

// output runs a command in the broker's terminal, and returns what it prints.
func (b *broker) output(command string) string {
	b.terminal.Run(document.Commands(command+" >output"), nil)
	text, _ := os.ReadFile(filepath.Join(b.dir, "output")) // the command has created it
	return strings.TrimSpace(string(text))
}

func (b *broker) pid(t *testing.T) int {
	pid, err := strconv.Atoi(strings.TrimSpace(readFile(t, b.dir, "broker/example@localhost.pid")))
	must(t, err)
	return pid
}

// syncQueueNames writes the names of new quorum queues to disk. RabbitMQ 3.10 does that only after 500 ms, and cannot
// recover a queue if it is killed before then (rabbitmq/ra#443). Messages are not affected.
func (b *broker) syncQueueNames() {
	b.output(`HOME="$PWD" /usr/lib/rabbitmq/bin/rabbitmqctl eval 'lists:map(fun dets:sync/1, dets:all()).'`)
}

func (b *broker) pause(t *testing.T) {
	must(t, syscall.Kill(b.pid(t), syscall.SIGSTOP))
	eventually.True(t, "the broker has stopped", func() bool { return localcluster.Stopped(b.pid(t)) })
}

func (b *broker) killAndRestart(t *testing.T) {
	must(t, syscall.Kill(b.pid(t), syscall.SIGKILL))
	b.terminal.Run(document.Commands("wait $! || true"), nil)
	b.terminal.Run(b.start, nil)
}

// isEmpty also considers unacknowledged messages, which AMQP cannot count.
func (b *broker) isEmpty(queue string) bool {
	list := b.output(`HOME="$PWD" /usr/lib/rabbitmq/bin/rabbitmqctl list_queues --silent name messages`)
	return slices.Contains(strings.Split(list, "\n"), queue+"\t0")
}

// withChannel calls f on a new connection, because the broker may have been killed since the last one.
func (b *broker) withChannel(t *testing.T, f func(*amqp.Channel)) {
	conn, err := amqp.Dial(b.url)
	must(t, err)
	defer conn.Close()

	channel, err := conn.Channel()
	must(t, err)
	f(channel)
}

func (b *broker) deleteQueue(t *testing.T, queue string) {
	b.withChannel(t, func(channel *amqp.Channel) {
		_, err := channel.QueueDelete(queue, false, false, false)
		must(t, err)
	})
}

// takeAll empties a queue.
func (b *broker) takeAll(t *testing.T, queue string) (messages []amqp.Delivery) {
	b.withChannel(t, func(channel *amqp.Channel) {
		for {
			message, ok, err := channel.Get(queue, true)
			must(t, err)
			if !ok {
				return
			}
			messages = append(messages, message)
		}
	})
	return messages
}
