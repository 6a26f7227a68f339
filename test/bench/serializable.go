package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

const (
	serializableCallers = 8
	// The callers choose among so many rows of each database. The few are rows of the same table, because PostgreSQL would
	// scan a small table without its index, and then every transaction would conflict with every other.
	manyRows, fewRows = 10_000, 12

	// With many conflicts, rounds are so many times as long: each begins with no caller in its backoff, and must outlast that.
	contendedRounds = 3

	// The systems of serializableCost.
	unvalidated, validated = "SERIALIZABLE without validation", "serializable across databases"

	abortShare = "% of runs retried"

	// The condition of orderCost, and how long each of its transactions waits after the payment.
	newOrders = "new orders"
	orderWait = 100 * time.Millisecond
)

// withRetries is for the transactions that compete for rows or connections.
var withRetries = concordat.WithMaxRetries(math.MaxInt)

// among is a condition of serializableCost.
func among(rows int) string { return fmt.Sprint(rows, " rows") }

// serializableLedgers are two databases, with transfers that have the level SERIALIZABLE in each.
type serializableLedgers struct {
	*bench
	cluster *cluster
	// One client serves all rounds, as in an application: what it remembers of lock timeouts decides how long a run waits.
	client         *concordat.Client
	db             *server
	pools, wrapped [2]*sql.DB
	runs, commits  atomic.Int64 // since the experiment began
}

// serializableCost compares transactions whose caller asks for SERIALIZABLE with the same ones whose caller does not.
// Both write in both databases, so they prepare the same branches.
func serializableCost(ctx context.Context, b *bench) {
	l := b.startSerializableLedgers(ctx)

	for _, rows := range []int{manyRows, fewRows} {
		length := b.Duration
		if rows == fewRows {
			length *= contendedRounds
		}
		l.compare(ctx, among(rows), length, l.checkBalances,
			l.transfers(unvalidated, rows), l.transfers(validated, rows, concordat.WithIsolation(sql.LevelSerializable)))
	}
}

// orderCost is like serializableCost for a load with inserts and a service. Its transactions share no row, but new
// orders share the last page of their index, and PostgreSQL tracks the reads of an index by page.
func orderCost(ctx context.Context, b *bench) {
	l := b.startSerializableLedgers(ctx)
	must(l.pools[0].ExecContext(ctx, `CREATE TABLE orders (id serial PRIMARY KEY, payments int NOT NULL DEFAULT 0);
		INSERT INTO orders (payments) SELECT 0 FROM generate_series(1, 100000); ANALYZE orders`))

	pay := b.serveAt(sql.LevelSerializable, func(ctx context.Context, order uint64) error {
		_, err := l.wrapped[0].ExecContext(ctx, "UPDATE orders SET payments = payments + 1 WHERE id = $1", order)
		return err
	})
	l.compare(ctx, newOrders, contendedRounds*b.Duration, l.checkPayments,
		l.orders(unvalidated, pay), l.orders(validated, pay, concordat.WithIsolation(sql.LevelSerializable)))
}

// compare measures the systems in turns, and checks the data after each round.
func (l *serializableLedgers) compare(ctx context.Context, condition string, length time.Duration, checkData func(context.Context), systems ...*system) {
	for _, s := range systems {
		l.warmUp(ctx, s, serializableCallers, l.Duration)
	}

	for range l.Rounds {
		for _, s := range systems {
			l.measureRound(ctx, s, condition, length)
			checkData(ctx)
		}
		slices.Reverse(systems)
	}
}

func (b *bench) startSerializableLedgers(ctx context.Context) *serializableLedgers {
	db := b.postgres()
	c, dsns := b.newTestbed("serializable").startLedgersOn(ctx, [2]*server{db, db}, manyRows)
	l := &serializableLedgers{bench: b, cluster: c, client: c.library(), db: db, pools: b.openPools(db, dsns)}
	for i, pool := range l.pools {
		l.wrapped[i] = concordat.WrapDB(pool)
		must(pool.ExecContext(ctx, "ANALYZE acct"))
	}
	return l
}

// transfers returns a system whose transactions read one random row and change another, in each database.
func (l *serializableLedgers) transfers(name string, rows int, options ...concordat.Option) *system {
	options = append(options, withRetries, concordat.WithName(fmt.Sprint(name, ", ", rows))) // so that no system learns from another's lock timeouts

	s := l.cluster.system(name, l.db.processes)
	s.do = func(ctx context.Context, _ int, _ uint64) error {
		read := [2]int{rand.N(rows), rand.N(rows)}
		changed := [2]int{rand.N(rows), rand.N(rows)}
		_, err := l.client.Transaction(ctx, func(ctx context.Context) error {
			l.runs.Add(1)
			return inOrder(func(i int) error { return l.readAndChange(ctx, i, read[i], changed[i]) })
		}, options...)
		if err == nil {
			l.commits.Add(1)
		}
		return err
	}
	return s
}

// readAndChange is the work in database i. Its local transaction gives the branch its level, but asks for no validation.
func (l *serializableLedgers) readAndChange(ctx context.Context, i, read, changed int) error {
	tx, err := l.wrapped[i].BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelSerializable})
	if err != nil {
		return err
	}

	parameter := l.db.parameter
	if err = tx.QueryRowContext(ctx, "SELECT balance FROM acct WHERE id = "+parameter, read).Scan(new(int64)); err == nil {
		_, err = tx.ExecContext(ctx, work[i]+parameter, changed)
	}
	if err != nil {
		return errors.Join(err, tx.Rollback())
	}
	return tx.Commit()
}

// orders returns a system that inserts an order locally. A transaction then pays it, and waits as if for another service.
func (l *serializableLedgers) orders(name string, pay step, options ...concordat.Option) *system {
	options = append(options, withRetries, concordat.WithName(name))

	s := l.cluster.system(name, l.db.processes)
	s.do = func(ctx context.Context, _ int, _ uint64) error {
		order, err := l.insertOrder(ctx)
		if err != nil {
			return err
		}

		_, err = l.client.Transaction(ctx, func(ctx context.Context) error {
			l.runs.Add(1)
			if err := pay(ctx, order); err != nil {
				return err
			}
			time.Sleep(orderWait)
			return nil
		}, options...)
		if err == nil {
			l.commits.Add(1)
		}
		return err
	}
	return s
}

// insertOrder is an ordinary request. Like every writer of the table it is SERIALIZABLE, and retries after a serialization failure.
func (l *serializableLedgers) insertOrder(ctx context.Context) (order uint64, _ error) {
	for {
		tx, err := l.pools[0].BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelSerializable})
		if err != nil {
			return 0, err
		}
		err = tx.QueryRowContext(ctx, "INSERT INTO orders DEFAULT VALUES RETURNING id").Scan(&order)
		err = errors.Join(err, tx.Commit()) // after an error, this rolls back

		var failure interface{ SQLState() string }
		if !errors.As(err, &failure) || failure.SQLState() != "40001" {
			return order, err
		}
	}
}

// checkPayments checks that each commit so far has paid once, and that no aborted run has.
func (l *serializableLedgers) checkPayments(ctx context.Context) {
	var payments int64
	check(l.pools[0].QueryRowContext(ctx, "SELECT sum(payments) FROM orders").Scan(&payments))
	if commits := l.commits.Load(); payments != commits {
		check(fmt.Errorf("after %d orders, there are %d payments", commits, payments))
	}
}

// measureRound adds the figures of one round to the results. The throughput and the gap are those
// of the time d. The other figures include the transactions that end later, because those have waited and retried most.
func (l *serializableLedgers) measureRound(ctx context.Context, s *system, condition string, d time.Duration) {
	runsBefore := l.runs.Load()
	cpuBefore := processorTime(s.others())
	load := startLoad(ctx, s, serializableCallers, 0)
	defer load.stop()

	sleep(ctx, l.Warmup)
	from := time.Since(load.began)
	sleep(ctx, d)
	until(ctx, "a transaction has committed", func(context.Context) (bool, error) { return load.answered(from, 1), nil })
	to := time.Since(load.began)

	load.stop()
	check(errors.Join(load.err, ctx.Err()))
	runs := float64(l.runs.Load() - runsBefore)
	cpu := processorTime(s.others()) - cpuBefore
	s.drain(ctx)

	var latencies []time.Duration
	inTime := 0.0
	gap := time.Duration(0)
	previous := time.Duration(0)
	for _, a := range load.answers {
		latencies = append(latencies, a.ended-a.due)
		if a.ended >= from && a.ended <= to {
			inTime++
		}
		if gapOverlaps := a.ended >= from && previous <= to; gapOverlaps {
			gap = max(gap, a.ended-previous)
		}
		previous = a.ended
	}
	slices.Sort(latencies)

	commits := float64(len(latencies))
	add := func(name string, value float64) { l.add(s.name, condition, name, value) }
	add(commitRate, inTime/(to-from).Seconds())
	add(abortShare, 100*(runs-commits)/runs)
	add(otherCPU, 1e6*cpu.Seconds()/commits)
	add(p50, milliseconds(latencies[len(latencies)/2]))
	add(p99, milliseconds(latencies[len(latencies)*99/100]))
	add(longestGap, milliseconds(gap))
	l.addTime(s.name, condition, longest, load.longestCall())
}

// checkBalances checks that each commit so far has moved 1, and that no aborted run has moved anything.
func (l *serializableLedgers) checkBalances(ctx context.Context) {
	commits := l.commits.Load()
	if sums := inBoth(ctx, l.pools, "SELECT sum(balance) FROM acct"); sums != [2]int64{-commits, commits} {
		check(fmt.Errorf("after %d transfers, the balances of the two databases are %d", commits, sums))
	}
}

// toUnvalidated returns, for each round, the ratio of a figure of serializable transactions to that without validation.
func (r *results) toUnvalidated(condition, name string) []float64 {
	return ratio(r.values(validated, condition, name), r.values(unvalidated, condition, name))
}

// serializableTable shows the results of serializableCost. A median would hide a rare stall, so it also has the worst of all rounds.
func (r *results) serializableTable() (table string) {
	for _, f := range r.conditions(abortShare) {
		typical := func(name string) string { return number(median(r.values(f.System, f.Condition, name))) }
		worst := func(name string) string { return number(slices.Max(r.values(f.System, f.Condition, name))) }

		group := "**" + f.Condition + "** "
		rate := typical(commitRate)
		cpu := typical(otherCPU)
		if f.System == validated {
			group = ""
			rate += fmt.Sprintf(" (%.2f)", median(r.toUnvalidated(f.Condition, commitRate)))
			cpu += fmt.Sprintf(" (%.2f)", median(r.toUnvalidated(f.Condition, otherCPU)))
		}

		table += fmt.Sprintf("| %s| %s | %s | %s | %s | %s | %s | %s | %s |\n",
			group, f.System, rate, typical(abortShare), cpu, typical(p50), typical(p99), worst(longest), worst(longestGap))
	}
	if table == "" {
		return ""
	}
	return "| load | system | commits per second | aborts, % | database CPU µs | p50 ms | p99 ms | longest transaction, ms | longest time without a commit, ms |\n" +
		"|---|---|---:|---:|---:|---:|---:|---:|---:|\n" + table
}
