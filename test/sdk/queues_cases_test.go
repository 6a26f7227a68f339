package sdk

import (
	"fmt"
	"path"
	"sync"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// scheduledTasks is the table that db-scheduler's documentation prescribes. The other queues create their own.
const scheduledTasks = `CREATE TABLE IF NOT EXISTS scheduled_tasks (
	task_name text NOT NULL, task_instance text NOT NULL, task_data bytea, execution_time timestamptz NOT NULL,
	picked boolean NOT NULL, picked_by text, last_success timestamptz, last_failure timestamptz, consecutive_failures int,
	last_heartbeat timestamptz, version bigint NOT NULL, priority smallint, PRIMARY KEY (task_name, task_instance))`

var defineOrders sync.Mutex // concurrent creations of a table can fail even with IF NOT EXISTS

// jobQueueCase tests the queue that docs/guides/job-queues.md shows for a language.
func jobQueueCase(queue, variant string) Case {
	name := "queues/a job of " + queue + " commits and rolls back with its transaction, and survives kill -9"
	return Case{Name: name, Only: variant, On: []Engine{Postgres}, Thorough: true, Run: func(c *C) {
		defineOrders.Lock()
		c.A.Define(c, "CREATE TABLE IF NOT EXISTS orders (id bigint PRIMARY KEY)", scheduledTasks)
		defineOrders.Unlock()

		mails := &journal{c: c}
		mailServer := c.Listen(func(request *Message) *Message {
			mails.add(path.Base(request.Path))
			return Reply(200)
		})
		c.StartApp(c.Pools, "QUEUE=worker", "MAIL_URL="+mailServer)
		service := c.StartApp(c.Pools, "QUEUE=client")

		order := func(id string) Step { return Op("order").With("id", id) }
		prepare := func(id string) *Run {
			run := c.NewRun()
			run.App = service
			run.Call(order(id)).OK()
			return run
		}

		// The worker takes the jobs in order. So when a later mail has arrived, an earlier job would have run.
		released, pending, ordinary := Unique(""), Unique(""), Unique("")
		prepare(released).Release()
		c.PostTo(service, "/run", nil, Transaction(order(Unique("")), Fail(500))).Fails("other", "failed on purpose")
		run := prepare(pending)
		c.PostTo(service, "/run", nil, order(ordinary)).OK()
		mails.becomes(ordinary)

		c.Must(service.Kill())
		run.Commit(1)
		mails.becomes(pending)

		stored := c.A.Column(c, fmt.Sprintf("SELECT id FROM orders WHERE id IN (%s, %s)", released, pending))
		c.Check(len(stored) == 1 && stored[0] == pending, "want only the order %s, got %v", pending, stored)
	}}
}
