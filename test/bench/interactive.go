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

// The systems of interactiveCost; their names begin with that of the server.
const (
	inSteps, ownDatabases, twoServices = "-by-hand-in-steps", "-interactive", "-interactive-services"
	localOnly, onePhase, twoPhases     = "-local", "-one-database, one phase", "-one-database, two phases"
)

// A request of a real application reads much more than it writes. A system whose name ends in withReads reads this many
// accounts in each database before it changes one.
const readsOfRequest, withReads = 10, ", ten reads"

// usualCallers is enough to keep a small machine busy.
const usualCallers = 16

// interactiveCost compares interactive transactions through sdk/go with the same statements without Concordat: in one
// database with a local transaction, and in two with two-phase commit by hand. It does so for each number of callers.
func interactiveCost(ctx context.Context, b *bench, db *server, callers ...int) {
	c, dsns := b.newTestbed("interactive").startLedgers(ctx, db)
	client := c.keepLibrary()
	pools, own, services := c.interactive(db, dsns, client)
	byHand := db.byHandInSteps(pools)
	readingByHand, reading := c.requests(db, pools, client())
	var withdrawn atomic.Int64
	local, inOnePhase, inTwoPhases := c.withdrawals(db, pools[0], client(), &withdrawn)

	var rows []row
	for _, n := range callers {
		rows = append(rows, row{local, n, false}, row{inOnePhase, n, n == usualCallers}, row{inTwoPhases, n, false}, row{byHand, n, false}, row{own, n, true})
	}
	rows = append(rows, row{readingByHand, usualCallers, false}, row{reading, usualCallers, true},
		row{byHand, sessions, false}, row{own, sessions, true}, row{services, sessions, false})
	b.measureRows(ctx, rows...)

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

	local = counted(&system{name: db.name + localOnly, nodes: pids(), others: db.processes}, func(ctx context.Context, number uint64) error {
		return inLocalTransaction(ctx, pool, func(tx *sql.Tx) error { return db.update(ctx, tx, 0, number) })
	})

	wrapped := concordat.WrapDB(pool)
	inOnePhase = counted(c.system(db.name+onePhase, nil, db.processes, nil), func(ctx context.Context, number uint64) error {
		return commitInOnePhase(ctx, client, func(ctx context.Context) error { return db.update(ctx, wrapped, 0, number) })
	})
	inTwoPhases = counted(c.system(db.name+twoPhases, nil, db.processes, nil), func(ctx context.Context, number uint64) error {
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

// requests returns transfers with the reads of a request, by hand and through sdk/go.
func (c *cluster) requests(db *server, pools [2]*sql.DB, client *concordat.Client) (byHand, library *system) {
	byHand = &system{name: db.name + inSteps + withReads, nodes: pids(), others: db.processes, do: func(ctx context.Context, _ int, number uint64) error {
		return db.commitByHand(ctx, pools[:], number, both, func(i int, conn *sql.Conn) error { return db.readAndUpdate(ctx, conn, i, number) })
	}}

	wrapped := [2]*sql.DB{concordat.WrapDB(pools[0]), concordat.WrapDB(pools[1])}
	library = c.system(db.name+ownDatabases+withReads, nil, db.processes, nil)
	library.do = func(ctx context.Context, _ int, number uint64) error {
		_, err := client.Transaction(ctx, func(ctx context.Context) error {
			return inOrder(func(i int) error { return db.readAndUpdate(ctx, wrapped[i], i, number) })
		})
		return err
	}
	return byHand, library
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

// readAndUpdate is the work of a request in database i.
func (db *server) readAndUpdate(ctx context.Context, q queryer, i int, number uint64) error {
	for offset := range uint64(readsOfRequest) {
		if err := db.read(ctx, q, number+offset); err != nil {
			return err
		}
	}
	return db.update(ctx, q, i, number)
}

// keepLibrary returns a function that always returns the same client.
func (c *cluster) keepLibrary() func() *concordat.Client {
	client := c.library(c.Nodes...)
	return func() *concordat.Client { return client }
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
	transfer := func(name string, steps [2]step) *system {
		s := c.system(db.name+name, nil, db.processes, nil)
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
	return pools, transfer(ownDatabases, updates), transfer(twoServices, calls)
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
	client := newServiceClient()
	return func(ctx context.Context, account uint64) error { return callService(ctx, client, service.URL, account) }
}

func newServiceClient() *http.Client {
	return &http.Client{Transport: concordat.Transport(&http.Transport{MaxIdleConnsPerHost: sessions})}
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

// byHandInSteps returns a system that sends each statement by itself, as an application does. It does the work in one
// database after the other, and then prepares and commits in both concurrently. It has no crash recovery.
func (db *server) byHandInSteps(pools [2]*sql.DB) *system {
	return &system{name: db.name + inSteps, nodes: pids(), others: db.processes, do: func(ctx context.Context, _ int, number uint64) error {
		return db.commitByHand(ctx, pools[:], number, both, func(i int, conn *sql.Conn) error { return db.update(ctx, conn, i, number) })
	}}
}

// commitByHand runs one transaction with a unique number. phase prepares and then commits it: both or inOrder for two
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
