package main

import (
	"context"
	"database/sql"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strconv"

	_ "github.com/jackc/pgx/v5/stdlib" // the driver pgx

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

// The systems of interactiveCost; their names begin with that of the server.
const inSteps, ownDatabases, twoServices = "-by-hand-in-steps", "-interactive", "-interactive-services"

// interactiveCost compares interactive transactions through sdk/go with a loop that sends the same statements by hand.
func interactiveCost(ctx context.Context, b *bench, db *server, callers ...int) {
	c, dsns := b.newTestbed("interactive").startLedgers(ctx, db)
	pools, own, services := c.interactive(db, dsns, c.keepLibrary())
	byHand := db.byHandInSteps(pools)
	var rows []row
	for _, n := range callers {
		rows = append(rows, row{byHand, n, false}, row{own, n, true})
	}
	rows = append(rows, row{services, 64, false})

	b.measureRows(ctx, rows...)
	transferred(ctx, pools)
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
		updates[i] = func(ctx context.Context, account uint64) error {
			_, err := wrapped.ExecContext(ctx, work[i]+db.parameter, account)
			return err
		}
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

// openPools returns pools that keep a connection for each caller.
func (b *bench) openPools(db *server, dsns [2]string) (pools [2]*sql.DB) {
	for i, dsn := range dsns {
		pools[i] = must(sql.Open(db.driver, dsn))
		b.atEnd(pools[i].Close)
		pools[i].SetMaxIdleConns(sessions)
	}
	return pools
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
func (b *bench) serve(work step) step {
	allRoutes := must(concordat.NewService(concordat.ServiceConfig{Default: concordat.Route{Incoming: concordat.Accept}}))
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
		return db.commitByHand(ctx, pools, number, both, func(i int, conn *sql.Conn) error {
			_, err := conn.ExecContext(ctx, work[i]+db.parameter, number%accounts)
			return err
		})
	}}
}

// commitByHand runs one transaction with a unique number. phase, which is both or inOrder, prepares and then commits it.
func (db *server) commitByHand(ctx context.Context, pools [2]*sql.DB, number uint64,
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
