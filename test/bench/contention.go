package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

// withRetries is for the transactions that compete for rows or connections.
var withRetries = concordat.WithMaxRetries(math.MaxInt)

const (
	// thinkTime is what an application does after each statement, while it holds the lock.
	thinkTime = 5 * time.Millisecond
	// libraryClients stand for so many processes of an application. Each learns by itself which transactions deadlock.
	libraryClients = 4
	// popularAccount is the row of the second database that every order needs.
	popularAccount = 0
	// firstTransferAccount keeps transfers away from the rows of orders.
	firstTransferAccount = 100
)

// byHandInOrder is the system that contention compares with; its name begins with that of the server.
const byHandInOrder = "-by-hand-in-order"

// contendedLoad says how many callers run each kind of transaction. The figures are those of the orders, if there are any.
type contendedLoad struct {
	name string
	// An order changes a row of its own in the first database, and then the popular one. Orders never deadlock.
	orders int
	// These are ordinary transactions of the second database that change the popular row.
	locals int
	// Half of the transfers begin in each database, so they deadlock, and neither database can see that.
	transfers        int
	transferAccounts int // in each database
}

var contendedLoads = []contendedLoad{
	{name: "hot", orders: 16},
	{name: "shared", orders: 4, locals: 8},
	{name: "random", transfers: 16, transferAccounts: 20},
	{name: "opposite", transfers: 64, transferAccounts: 1},
	{name: "hot beside random", orders: 16, transfers: 16, transferAccounts: 20},
	{name: "shared beside random", orders: 4, locals: 8, transfers: 16, transferAccounts: 20},
}

// contenders runs the contendedLoads on two databases.
type contenders struct {
	*bench
	cluster        *cluster
	db             *server
	pools, wrapped [2]*sql.DB
	deposited      atomic.Int64 // by local transactions
}

// contention measures interactive transactions that want the same rows. Loads without deadlocks are compared with
// two-phase commit by hand. That would hang in the others, so those are compared between trees.
func contention(ctx context.Context, b *bench, db *server) {
	cluster, dsns := b.newTestbed("contention").startLedgers(ctx, db)
	c := &contenders{bench: b, cluster: cluster, db: db, pools: b.openPools(db, dsns)}
	for i, pool := range c.pools {
		c.wrapped[i] = concordat.WrapDB(pool)
	}

	// Open the connections, with transactions that share no row.
	client := cluster.library(cluster.Nodes...)
	repeat(ctx, sessions, sessions, func(caller, _ int) error {
		_, err := client.Transaction(ctx, func(ctx context.Context) error { return c.move(ctx, 0, caller, caller) })
		return err
	})

	// A measurement must be several lock timeouts long, so there are fewer rounds than elsewhere.
	for round := range max(1, b.Rounds/3) {
		for _, load := range contendedLoads {
			switch {
			case load.orders == 0:
				b.turn(round)
				c.measureLibrary(ctx, load, 8*b.Duration)
			case !b.Brief:
				c.measureLibrary(ctx, load, 3*b.Duration)
				if load.transfers == 0 {
					c.measureLoad(ctx, byHandInOrder, load, 3*b.Duration, c.orderByHand, nil)
				}
			}
		}
	}

	until(ctx, "the balances add up", func(ctx context.Context) (bool, error) {
		sums := inBoth(ctx, c.pools, "SELECT sum(balance) FROM acct")
		return sums[0]+sums[1] == c.deposited.Load(), nil
	})
}

// transaction is what one caller repeats.
type transaction func(ctx context.Context, caller int) error

// measureLibrary runs a load through new clients of sdk/go, which remember no deadlocks of earlier loads.
func (c *contenders) measureLibrary(ctx context.Context, load contendedLoad, d time.Duration) {
	var clients [libraryClients]*concordat.Client
	for i := range clients {
		clients[i] = c.cluster.library(c.cluster.Nodes...)
	}

	// The library names a transaction after its function, so each kind needs a function literal of its own.
	order := func(ctx context.Context, caller int) error {
		_, err := clients[caller%libraryClients].Transaction(ctx, func(ctx context.Context) error {
			return c.move(ctx, 0, caller, popularAccount)
		}, withRetries)
		return err
	}
	transfer := func(ctx context.Context, caller int) error {
		source := caller / libraryClients % 2 // each client has both directions
		from := firstTransferAccount + rand.N(load.transferAccounts)
		to := firstTransferAccount + rand.N(load.transferAccounts)
		_, err := clients[caller%libraryClients].Transaction(ctx, func(ctx context.Context) error {
			return c.move(ctx, source, from, to)
		}, withRetries)
		return err
	}
	c.measureLoad(ctx, ownDatabases, load, d, order, transfer)
}

// measureLoad adds the figures of a load to the results. Unlike measure, it counts failures and goes on, and it includes
// the latency of transactions that end late: those are the ones that starve.
func (c *contenders) measureLoad(ctx context.Context, system string, load contendedLoad, d time.Duration, order, transfer transaction) {
	began := time.Now()
	measured, stopMeasured := context.WithCancel(ctx)
	defer stopMeasured()
	// The competitors go on until the last measured transaction has ended. Otherwise one that starves would succeed in the end.
	competing, stopCompeting := context.WithCancel(ctx)
	defer stopCompeting()

	var result, locals, beside tally
	locals.start(competing, load.locals, c.deposit)
	if load.orders > 0 {
		result.start(measured, load.orders, order)
		beside.start(competing, load.transfers, transfer)
	} else {
		result.start(measured, load.transfers, transfer)
	}

	sleep(ctx, d)
	until(ctx, "a transaction has ended", func(context.Context) (bool, error) { return result.ended() > 0, nil })
	stopMeasured()
	elapsed := time.Since(began)

	result.callers.Wait()
	stopCompeting()
	locals.callers.Wait()
	beside.callers.Wait()
	check(errors.Join(append(locals.failures, ctx.Err())...))

	system = c.db.name + system
	slices.Sort(result.latencies)
	c.add(system, load.name, commitRate, float64(result.inTime)/elapsed.Seconds())
	c.addTime(system, load.name, p99, result.latencies[len(result.latencies)*99/100])
	c.add(system, load.name, failedTransactions, float64(len(result.failures)))
	if failures := append(result.failures, beside.failures...); len(failures) > 0 {
		logf("%s: %s, %s: %d failed, and %d beside them; the first: %v", c.Tree, system, load.name, len(result.failures), len(beside.failures), failures[0])
	}
}

// tally is what a group of callers has achieved.
type tally struct {
	callers sync.WaitGroup

	mu        sync.Mutex // guards the fields below
	inTime    int        // commits before the callers were told to stop
	latencies []time.Duration
	failures  []error
}

// start lets each caller run transactions until ctx ends, and at least one. A transaction that has begun is not cancelled.
func (t *tally) start(ctx context.Context, callers int, run transaction) {
	for caller := range callers {
		t.callers.Go(func() {
			for more := true; more; {
				began := time.Now()
				err := run(context.WithoutCancel(ctx), caller)
				more = ctx.Err() == nil

				t.mu.Lock()
				t.latencies = append(t.latencies, time.Since(began))
				if err != nil {
					t.failures = append(t.failures, err)
				} else if more {
					t.inTime++
				}
				t.mu.Unlock()
			}
		})
	}
}

// ended returns how many transactions have committed or failed.
func (t *tally) ended() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.latencies)
}

// move takes 1 from an account of the source database, and adds it to one of the other database.
func (c *contenders) move(ctx context.Context, source, from, to int) error {
	if err := updateAndThink(ctx, c.wrapped[source], work[0], from); err != nil {
		return err
	}
	return updateAndThink(ctx, c.wrapped[1-source], work[1], to)
}

func (c *contenders) orderByHand(ctx context.Context, caller int) error {
	rows := [2]int{caller, popularAccount}
	return c.db.commitByHand(ctx, c.pools[:], rand.Uint64(), inOrder, func(i int, conn *sql.Conn) error {
		return updateAndThink(ctx, conn, work[i], rows[i])
	})
}

// deposit is an ordinary local transaction on the popular row.
func (c *contenders) deposit(ctx context.Context, _ int) error {
	tx, err := c.pools[1].BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	if err := updateAndThink(ctx, tx, work[1], popularAccount); err != nil {
		return errors.Join(err, tx.Rollback())
	}
	c.deposited.Add(1)
	return tx.Commit()
}

// executor is a pool, a connection or a transaction.
type executor interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
}

func updateAndThink(ctx context.Context, db executor, update string, account int) error {
	if _, err := db.ExecContext(ctx, fmt.Sprint(update, account)); err != nil {
		return err
	}
	time.Sleep(thinkTime)
	return nil
}
