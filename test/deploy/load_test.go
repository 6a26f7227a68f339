package deploy

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/procedure"
	"github.com/concordat-tx/concordat/test/support/workload"
)

// shop is an application that makes a transfer between both databases, ten times a second.
type shop struct {
	workload.Load
	pools map[string]*sql.DB // by participant
	plain map[string]*sql.DB // the same, without the library

	mySQLAdmin *sql.DB // the application's user may not run XA RECOVER
}

// openShop connects to the nodes with a credentials file.
func openShop(t *testing.T, credentials string, servers databases, nodes []string) *shop {
	client, err := concordat.NewClient(concordat.Config{Nodes: nodes, Credentials: credentials})
	must(t, err)
	t.Cleanup(func() { client.Close() })

	s := &shop{
		Load:  workload.Load{Client: client, Participants: []string{"seats", "payments"}, Accounts: 100},
		pools: map[string]*sql.DB{}, plain: map[string]*sql.DB{}, mySQLAdmin: servers.mySQLAdmin,
	}
	for participant, driver := range map[string]string{"seats": "pgx", "payments": "mysql"} {
		db := open(t, driver, servers.appDSNs[driver])
		execute(t, db, workload.Tables(s.Accounts)...)
		s.plain[participant] = db
		s.pools[participant] = concordat.WrapDB(db)
	}
	return s
}

// wantWorking ends a procedure with an empty account that a service opens in PostgreSQL, and its caller in MySQL.
func (s *shop) wantWorking(t *testing.T, doctor func() (string, error)) {
	t.Helper()
	service, err := concordat.NewService(concordat.ServiceConfig{Default: concordat.Route{Incoming: concordat.Require}})
	must(t, err)
	server := httptest.NewServer(service.Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if _, err := s.pools["seats"].ExecContext(r.Context(), "INSERT INTO account VALUES ($1, 0)", r.FormValue("id")); err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
		}
	})))
	defer server.Close()

	caller := &http.Client{Transport: concordat.Transport(http.DefaultTransport)}
	openAccount := func(id int64) error {
		_, err := s.Client.Transaction(t.Context(), func(ctx context.Context) error {
			req, _ := http.NewRequestWithContext(ctx, http.MethodPost, fmt.Sprint(server.URL, "?id=", id), nil) // the URL is valid
			resp, err := caller.Do(req)
			if err != nil {
				return err
			}
			if resp.Body.Close(); resp.StatusCode != http.StatusOK {
				return errors.New(resp.Status)
			}
			_, err = s.pools["payments"].ExecContext(ctx, "INSERT INTO account VALUES (?, 0)", id)
			return err
		}, concordat.WithMaxRetries(100))
		return err
	}

	procedure.System{
		Applications: map[string]func(int64) error{"shop": openAccount},
		Table:        "account", Databases: []*sql.DB{s.plain["seats"], s.plain["payments"]}, Doctor: doctor,
	}.WantWorking(t)
}

// awaitCommits waits for some more commits.
func (s *shop) awaitCommits(t *testing.T) {
	t.Helper()
	s.AwaitCommits(t, workload.Interactive)
}

// during makes transfers before, during and after step. It then logs what the shop has seen, and audits the databases.
func (s *shop) during(t *testing.T, step func()) {
	t.Helper()
	func() {
		defer s.logSince(t, time.Now())
		stop := workload.Repeat(t.Context(), 100*time.Millisecond, func() {
			s.Transfer(context.Background(), workload.Interactive, s.NextNumber(), s.pools)
		})
		defer stop()

		s.awaitCommits(t)
		step()
		s.awaitCommits(t)
	}()

	eventually.True(t, "no branch is prepared", func() bool {
		return !hasRows(t, s.plain["seats"], "SELECT gid FROM pg_prepared_xacts") && !hasRows(t, s.mySQLAdmin, "XA RECOVER")
	})
	found := map[string]workload.Contents{}
	for participant, db := range s.plain {
		found[participant] = workload.ReadDatabase(t, db)
	}
	if err := s.Audit(found); err != nil {
		t.Error(err)
	}
}

// logSince logs the commits, the failures and the longest pause since start.
func (s *shop) logSince(t *testing.T, start time.Time) {
	commits := s.Matching(func(r workload.Request) bool { return r.Begun.After(start) && r.Err == nil })
	failures := s.Matching(func(r workload.Request) bool { return r.Begun.After(start) && r.Err != nil })

	var longestPause time.Duration
	last := start
	for _, r := range commits {
		longestPause = max(longestPause, r.Ended.Sub(last))
		last = r.Ended
	}

	t.Logf("%d committed, %d failed, longest pause %.1f s", len(commits), len(failures), longestPause.Seconds())
	if len(failures) > 0 {
		t.Logf("the first failure: %v", failures[0])
	}
}

func hasRows(t *testing.T, db *sql.DB, query string) bool {
	rows, err := db.QueryContext(concordat.Outside(t.Context()), query)
	must(t, err)
	defer rows.Close()
	found := rows.Next()
	must(t, rows.Err())
	return found
}
