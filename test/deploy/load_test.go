package deploy

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"
	"time"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/procedure"
)

// shop is an application that adds the same order to both databases, ten times a second.
type shop struct {
	client *concordat.Client
	pools  map[string]*sql.DB // by driver
	plain  []*sql.DB          // the same, without the library

	mySQLAdmin *sql.DB // the application's user may not run XA RECOVER

	mu        sync.Mutex // guards the fields below
	orders    int        // the number of the latest order
	committed []int      // the orders that it was told are committed
	period    period
}

// period is what the shop has seen since a step began.
type period struct {
	commits      int
	failures     []error
	lastCommit   time.Time
	longestPause time.Duration
}

// openShop connects to the nodes with a credentials file.
func openShop(t *testing.T, credentials string, servers databases, nodes []string) *shop {
	client, err := concordat.NewClient(concordat.Config{Nodes: nodes, Credentials: credentials})
	must(t, err)
	t.Cleanup(func() { client.Close() })

	s := &shop{client: client, pools: map[string]*sql.DB{}, mySQLAdmin: servers.mySQLAdmin}
	for driver, dsn := range servers.appDSNs {
		db := open(t, driver, dsn)
		execute(t, db, "CREATE TABLE orders (id int PRIMARY KEY)")
		s.plain = append(s.plain, db)
		s.pools[driver] = concordat.WrapDB(db)
	}
	return s
}

// wantWorking ends a procedure with an order that a service adds to PostgreSQL, and its caller to MySQL.
func (s *shop) wantWorking(t *testing.T, doctor func() (string, error)) {
	t.Helper()
	service, err := concordat.NewService(concordat.ServiceConfig{Default: concordat.Route{Incoming: concordat.Require}})
	must(t, err)
	server := httptest.NewServer(service.Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if _, err := s.pools["pgx"].ExecContext(r.Context(), "INSERT INTO orders VALUES ($1)", r.FormValue("id")); err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
		}
	})))
	defer server.Close()

	caller := &http.Client{Transport: concordat.Transport(http.DefaultTransport)}
	order := func(id int64) error {
		_, err := s.client.Transaction(t.Context(), func(ctx context.Context) error {
			req, _ := http.NewRequestWithContext(ctx, http.MethodPost, fmt.Sprint(server.URL, "?id=", id), nil) // the URL is valid
			resp, err := caller.Do(req)
			if err != nil {
				return err
			}
			if resp.Body.Close(); resp.StatusCode != http.StatusOK {
				return errors.New(resp.Status)
			}
			_, err = s.pools["mysql"].ExecContext(ctx, "INSERT INTO orders VALUES (?)", id)
			return err
		})
		return err
	}

	procedure.System{
		Applications: map[string]func(int64) error{"shop": order},
		Table:        "orders", Databases: s.plain, Doctor: doctor,
	}.WantWorking(t)
}

// order runs one transaction, and records its result.
func (s *shop) order() {
	s.mu.Lock()
	s.orders++
	id := s.orders
	s.mu.Unlock()

	_, err := s.client.Transaction(context.Background(), func(ctx context.Context) error {
		for driver, insert := range map[string]string{"pgx": "INSERT INTO orders VALUES ($1)", "mysql": "INSERT INTO orders VALUES (?)"} {
			if _, err := s.pools[driver].ExecContext(ctx, insert, id); err != nil {
				return err
			}
		}
		return nil
	})

	s.mu.Lock()
	defer s.mu.Unlock()
	if err != nil {
		s.period.failures = append(s.period.failures, err)
		return
	}
	s.committed = append(s.committed, id)
	s.period.commits++
	s.period.longestPause = max(s.period.longestPause, time.Since(s.period.lastCommit))
	s.period.lastCommit = time.Now()
}

func (s *shop) seen() period {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.period
}

// awaitCommits waits for some more commits.
func (s *shop) awaitCommits(t *testing.T) {
	t.Helper()
	before := s.seen().commits
	eventually.True(t, "the shop commits", func() bool { return s.seen().commits >= before+5 })
}

// during takes orders before, during and after step. It then logs what the shop has seen, and audits the databases.
func (s *shop) during(t *testing.T, step func()) {
	t.Helper()
	s.period = period{lastCommit: time.Now()}
	ctx, cancel := context.WithCancel(t.Context())
	var load sync.WaitGroup
	load.Go(func() {
		for ; ctx.Err() == nil; time.Sleep(100 * time.Millisecond) {
			s.order()
		}
	})
	stop := func() { cancel(); load.Wait() }

	func() {
		defer func() {
			stop()
			t.Logf("%d committed, %d failed, longest pause %.1f s", s.period.commits, len(s.period.failures), s.period.longestPause.Seconds())
			if failures := s.period.failures; len(failures) > 0 {
				t.Logf("the first failure: %v", failures[0])
			}
		}()
		s.awaitCommits(t)
		step()
		s.awaitCommits(t)
	}()
	s.audit(t)
}

// audit checks that both databases have the same orders, among them all that the shop was told are committed.
func (s *shop) audit(t *testing.T) {
	t.Helper()
	eventually.True(t, "no branch is prepared", func() bool {
		return !hasRows(t, s.pools["pgx"], "SELECT gid FROM pg_prepared_xacts") && !hasRows(t, s.mySQLAdmin, "XA RECOVER")
	})

	seats, payments := storedOrders(t, s.pools["pgx"]), storedOrders(t, s.pools["mysql"])
	if !maps.Equal(seats, payments) {
		t.Errorf("the databases differ: seats has %d orders, and payments %d", len(seats), len(payments))
	}
	for _, id := range s.committed {
		if !seats[id] || !payments[id] {
			t.Errorf("order %d has committed, and is missing", id)
		}
	}
	t.Logf("audit: %d orders in seats, %d in payments, %d acknowledged", len(seats), len(payments), len(s.committed))
}

func hasRows(t *testing.T, db *sql.DB, query string) bool {
	rows, err := db.QueryContext(concordat.Outside(t.Context()), query)
	must(t, err)
	defer rows.Close()
	found := rows.Next()
	must(t, rows.Err())
	return found
}

func storedOrders(t *testing.T, db *sql.DB) map[int]bool {
	rows, err := db.QueryContext(concordat.Outside(t.Context()), "SELECT id FROM orders")
	must(t, err)
	defer rows.Close()
	orders := map[int]bool{}
	for rows.Next() {
		var id int
		must(t, rows.Scan(&id))
		orders[id] = true
	}
	must(t, rows.Err())
	return orders
}
