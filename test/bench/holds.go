package main

import (
	"context"
	"database/sql"
	"fmt"
	"hash/maphash"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"slices"
	"strings"
	"sync/atomic"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

const (
	holdCallers = 8

	// The names of the systems of holds begin with these.
	mergedCall, threeCalls = "one merged call, ", "three calls, "

	requestsEach = "requests for each transaction"
)

// balancing describes a service's load balancer.
type balancing struct {
	replicas int
	hashed   bool // by the header Concordat-Run; otherwise round robin
}

var balancings = []balancing{{2, false}, {2, true}, {16, false}, {16, true}}

func (l balancing) String() string {
	if l.hashed {
		return fmt.Sprint(l.replicas, " replicas, hashed")
	}
	return fmt.Sprint(l.replicas, " replicas, round robin")
}

// merged is the system to compare with. A transaction without holds sends no header to hash.
func (l balancing) merged() string { return mergedCall + balancing{replicas: l.replicas}.String() }

// orderStatements are the work of one transaction: two writes, and a read that fails unless it sees both.
var orderStatements = map[string]string{
	"create": "INSERT INTO orders VALUES ($1, 0) RETURNING id",
	"add":    "UPDATE orders SET lines = lines + 1 WHERE id = $1 RETURNING id",
	"read":   "SELECT id FROM orders WHERE id = $1 AND lines = 1",
}

// holds compares three calls to one service, which holds its branch between them, with one call that does the same.
func holds(ctx context.Context, b *bench) {
	db := b.postgres()
	c, dsns := b.newTestbed("holds").startLedgers(ctx, db)
	check(db.connect(ctx, dsns[0])(ctx, "CREATE TABLE orders (id bigint PRIMARY KEY, lines int NOT NULL)"))
	client := c.library(c.Nodes...)

	var replicas []string
	var rows []row
	counts := map[string]*requestCount{}
	add := func(name string, l balancing, paths []string, options ...concordat.Option) {
		for len(replicas) < l.replicas {
			replicas = append(replicas, b.startOrderService(db, dsns[0]))
		}
		count := new(requestCount)
		url := b.startBalancer(slices.Clone(replicas[:l.replicas]), l.hashed, count)
		calls := newServiceClient()

		s := c.system(name, nil, db.processes, nil)
		s.do = func(ctx context.Context, _ int, number uint64) error {
			count.transactions.Add(1)
			_, err := client.Transaction(ctx, func(ctx context.Context) error {
				for _, path := range paths {
					if err := callService(ctx, calls, url+path, number); err != nil {
						return err
					}
				}
				return nil
			}, options...)
			return err
		}
		rows = append(rows, row{s, holdCallers, false})
		counts[name] = count
	}

	for _, l := range balancings {
		if !l.hashed {
			add(l.merged(), l, []string{"/create/add/read"})
		}
		add(threeCalls+l.String(), l, []string{"/create", "/add", "/read"}, concordat.WithHold())
	}
	b.measureRows(ctx, slices.Clone(rows)...)

	for _, r := range rows {
		count := counts[r.name]
		b.add(r.name, clients(holdCallers), requestsEach, float64(count.requests.Load())/float64(max(1, count.transactions.Load())))
	}
}

type requestCount struct{ requests, transactions atomic.Int64 }

// startOrderService starts a replica with a pool of its own, and returns its address. The path of a request names the
// statements to run, and its query the order.
func (b *bench) startOrderService(db *server, dsn string) string {
	pool := must(sql.Open(db.driver, dsn))
	b.atEnd(pool.Close)
	pool.SetMaxOpenConns(2 * holdCallers)
	pool.SetMaxIdleConns(2 * holdCallers)
	orders := concordat.WrapDB(pool)

	service := must(concordat.NewService(concordat.ServiceConfig{Name: "orders", Default: concordat.Route{Incoming: concordat.Accept}}))
	server := httptest.NewServer(service.Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		for name := range strings.SplitSeq(r.URL.Path[1:], "/") {
			if err := orders.QueryRowContext(r.Context(), orderStatements[name], r.URL.RawQuery).Scan(new(int64)); err != nil {
				http.Error(w, err.Error(), http.StatusInternalServerError)
				return
			}
		}
	})))
	b.atEnd(func() error { server.Close(); return nil })
	return server.Listener.Addr().String()
}

// startBalancer returns the URL of a load balancer that chooses a replica for each request.
func (b *bench) startBalancer(replicas []string, hashed bool, count *requestCount) string {
	seed := maphash.MakeSeed()
	balancer := httptest.NewServer(&httputil.ReverseProxy{
		Transport: &http.Transport{MaxIdleConnsPerHost: sessions},
		Rewrite: func(r *httputil.ProxyRequest) {
			choice := uint64(count.requests.Add(1))
			if hashed {
				choice = maphash.String(seed, r.In.Header.Get("Concordat-Run"))
			}
			r.Out.URL.Scheme = "http"
			r.Out.URL.Host = replicas[choice%uint64(len(replicas))]
		},
	})
	b.atEnd(func() error { balancer.Close(); return nil })
	return balancer.URL
}
