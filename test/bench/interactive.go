package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strconv"
	"sync/atomic"

	_ "github.com/jackc/pgx/v5/stdlib" // the driver pgx

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

// The systems of interactiveCost.
const (
	localOnly, onePhase, twoPhases    = "one database, local transaction", "one database, one-phase commit", "one database, Concordat"
	byHand, ownDatabases, twoServices = "two databases, by hand", "two databases, Concordat", "two services, Concordat"
)

// usualCallers is enough to keep a small machine busy.
const usualCallers = 16

// interactiveCost compares interactive transactions through sdk/go with the same statements without Concordat: in one
// database with a local transaction, and in two with two-phase commit by hand.
func interactiveCost(ctx context.Context, b *bench) {
	db := b.postgres()
	c, dsns := b.newTestbed("interactive").startLedgers(ctx, db)
	client := c.library()
	pools, own, services := c.interactive(db, dsns, func() *concordat.Client { return client })
	var withdrawn atomic.Int64
	local, inOnePhase, inTwoPhases := c.withdrawals(db, pools[0], client, &withdrawn)

	var rows []row
	for _, n := range []int{1, usualCallers} {
		rows = append(rows, row{local, n, false}, row{inOnePhase, n, n == usualCallers}, row{inTwoPhases, n, false},
			row{db.byHand(pools), n, false}, row{own, n, true}, row{services, n, n == usualCallers})
	}
	b.measureRows(ctx, append(rows, row{own, sessions, true})...)

	// The databases balance again only if each withdrawal has really committed.
	must(pools[0].ExecContext(ctx, fmt.Sprintf("UPDATE acct SET balance = balance + %d WHERE id = 0", withdrawn.Load())))
	transferred(ctx, pools)
}

// withdrawals returns systems that do only the first half of a transfer, in one database, and count their commits.
func (c *cluster) withdrawals(db *server, pool *sql.DB, client *concordat.Client, commits *atomic.Int64) (local, inOnePhase, inTwoPhases *system) {
	counted := func(s *system, withdraw step) *system {
		s.do = func(ctx context.Context, _ int, number uint64) error {
			err := withdraw(ctx, number)
			if err == nil {
				commits.Add(1)
			}
			return err
		}
		return s
	}

	local = counted(&system{name: localOnly, nodes: pids(), others: db.processes}, func(ctx context.Context, number uint64) error {
		return inLocalTransaction(ctx, pool, func(tx *sql.Tx) error { return db.update(ctx, tx, 0, number) })
	})

	wrapped := concordat.WrapDB(pool)
	inOnePhase = counted(c.system(onePhase, db.processes), func(ctx context.Context, number uint64) error {
		return commitInOnePhase(ctx, client, func(ctx context.Context) error { return db.update(ctx, wrapped, 0, number) })
	})
	inTwoPhases = counted(c.system(twoPhases, db.processes), func(ctx context.Context, number uint64) error {
		_, err := client.Transaction(ctx, func(ctx context.Context) error { return db.update(ctx, wrapped, 0, number) })
		return err
	})
	return local, inOnePhase, inTwoPhases
}

func inLocalTransaction(ctx context.Context, pool *sql.DB, work func(*sql.Tx) error) error {
	tx, err := pool.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	if err := work(tx); err != nil {
		return errors.Join(err, tx.Rollback())
	}
	return tx.Commit()
}

// queryer is a pool, a connection or a local transaction.
type queryer interface {
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
}

// update is the work of a transfer in database i.
func (db *server) update(ctx context.Context, q queryer, i int, number uint64) error {
	_, err := q.ExecContext(ctx, work[i]+db.parameter, number%accounts)
	return err
}

// read reads one account.
func (db *server) read(ctx context.Context, q queryer, number uint64) error {
	return q.QueryRowContext(ctx, "SELECT balance FROM acct WHERE id = "+db.parameter, number%accounts).Scan(new(int64))
}

// interactive returns transfers over the caller's own pools, and through two services with the same pools.
func (c *cluster) interactive(db *server, dsns [2]string, client func() *concordat.Client) (pools [2]*sql.DB, own, services *system) {
	b := c.bed
	pools = b.openPools(db, dsns)
	var updates, calls [2]step
	for i, pool := range pools {
		wrapped := concordat.WrapDB(pool)
		updates[i] = func(ctx context.Context, account uint64) error { return db.update(ctx, wrapped, i, account) }
		calls[i] = b.serve(updates[i])
	}
	through := func(name string, steps [2]step) *system {
		s := c.system(name, db.processes)
		s.do = func(ctx context.Context, _ int, number uint64) error {
			_, err := client().Transaction(ctx, func(ctx context.Context) error {
				if err := steps[0](ctx, number%accounts); err != nil {
					return err
				}
				return steps[1](ctx, number%accounts)
			})
			return err
		}
		return s
	}
	return pools, through(ownDatabases, updates), through(twoServices, calls)
}

// openPool returns a pool that keeps a connection for each caller.
func (b *bench) openPool(db *server, dsn string) *sql.DB {
	pool := must(sql.Open(db.driver, dsn))
	b.atEnd(pool.Close)
	pool.SetMaxIdleConns(sessions)
	return pool
}

func (b *bench) openPools(db *server, dsns [2]string) [2]*sql.DB {
	return [2]*sql.DB{b.openPool(db, dsns[0]), b.openPool(db, dsns[1])}
}

// transferred returns the number of transfers. It checks that there are some, and that both databases have the same number.
func transferred(ctx context.Context, pools [2]*sql.DB) int64 {
	balances := inBoth(ctx, pools, "SELECT sum(balance) FROM acct")
	if balances[0] != -balances[1] || balances[1] == 0 {
		check(fmt.Errorf("the balances of the two databases are %d", balances))
	}
	return balances[1]
}

// inBoth returns the result of a query in each database.
func inBoth(ctx context.Context, pools [2]*sql.DB, query string) (values [2]int64) {
	for i, pool := range pools {
		check(pool.QueryRowContext(ctx, query).Scan(&values[i]))
	}
	return values
}

// step is the work of a transfer in one database.
type step func(ctx context.Context, account uint64) error

// serve starts an HTTP service that does work, and returns a call of it.
func (b *bench) serve(work step) step { return b.serveAt(sql.LevelDefault, work) }

// serveAt is serve for a service that declares an isolation level.
func (b *bench) serveAt(level sql.IsolationLevel, work step) step {
	allRoutes := must(concordat.NewService(concordat.ServiceConfig{Default: concordat.Route{Incoming: concordat.Accept, Isolation: level}}))
	service := httptest.NewServer(allRoutes.Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		account, err := strconv.ParseUint(r.URL.RawQuery, 10, 64)
		if err == nil {
			err = work(r.Context(), account)
		}
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
		}
	})))
	b.atEnd(func() error { service.Close(); return nil })
	client := &http.Client{Transport: concordat.Transport(&http.Transport{MaxIdleConnsPerHost: sessions})}
	return func(ctx context.Context, account uint64) error { return callService(ctx, client, service.URL, account) }
}

// callService posts to a service, with a row's id as the query.
func callService(ctx context.Context, client *http.Client, url string, id uint64) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, fmt.Sprint(url, "?", id), nil)
	if err != nil {
		return err
	}
	response, err := client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s", response.Status, body)
	}
	return err
}

// byHand returns a system that sends each statement by itself, as an application does. It does the work in one
// database after the other, and then prepares and commits in both concurrently. It has no crash recovery.
func (db *server) byHand(pools [2]*sql.DB) *system {
	return &system{name: byHand, nodes: pids(), others: db.processes, do: func(ctx context.Context, _ int, number uint64) error {
		return db.commitByHand(ctx, pools[:], number, both, func(i int, conn *sql.Conn) error { return db.update(ctx, conn, i, number) })
	}}
}

// commitByHand runs one transaction with a unique number. phase prepares and then commits it: both for two
// pools, and onlyFirst for one.
func (db *server) commitByHand(ctx context.Context, pools []*sql.DB, number uint64,
	phase func(func(i int) error) error, update func(i int, conn *sql.Conn) error,
) (err error) {
	var conns [2]*sql.Conn
	send := func(i int, formats ...string) error {
		for _, format := range formats {
			if _, err := conns[i].ExecContext(ctx, named(format, number, i)); err != nil {
				return err
			}
		}
		return nil
	}

	for i, pool := range pools {
		if conns[i], err = pool.Conn(ctx); err != nil {
			return err
		}
		defer conns[i].Close()
		if err := send(i, db.begin); err != nil {
			return err
		}
		if err := update(i, conns[i]); err != nil {
			return err
		}
	}

	if err := phase(func(i int) error { return send(i, db.prepare...) }); err != nil {
		return err
	}
	return phase(func(i int) error { return send(i, db.commit) })
}
