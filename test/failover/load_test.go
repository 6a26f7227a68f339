package failover

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"time"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/workload"
)

// The kinds of requests. The first two are transfers, which the application names so. The third is a write to bank
// without Concordat, over the same address, which shows since when the database itself works.
const (
	interactive = workload.Interactive
	submitted   = workload.Submitted
	plainSQL    = "plain SQL"
)

var transferKinds = []string{interactive, submitted}

const (
	accounts = 500
	// pause is the time between two requests of one client.
	pause = 100 * time.Millisecond
	// runTimeout is also how long the branch of a run that has lost its connection stays prepared.
	runTimeout = 5 * time.Second
)

type request = workload.Request

// load is the application: the shared workload, and its connections.
type load struct {
	work workload.Load

	config      concordat.Config
	booksDSN    string
	client      *concordat.Client
	bank, books *sql.DB       // wrapped
	plain       *sql.DB       // of bank
	interval    time.Duration // replaces pause, unless it is 0

	stopLoad func() // waits for the requests that are running
}

func createTables(s *system, db *sql.DB) {
	execute(s.t, db, workload.Tables(accounts+1)...) // the last is for plain SQL
}

// request makes one request. An interactive transfer reaches bank through the given wrapped pool.
func (s *system) request(kind string, bankPool *sql.DB, options ...concordat.Option) request {
	return s.requestWithNumber(s.work.NextNumber(), kind, bankPool, options...)
}

func (s *system) requestWithNumber(number int, kind string, bankPool *sql.DB, options ...concordat.Option) request {
	ctx, cancel := context.WithTimeout(s.t.Context(), cluster.Patience)
	defer cancel()

	if kind == plainSQL {
		r := request{Kind: kind, Number: number, Begun: time.Now()}
		_, r.Err = s.plain.ExecContext(ctx, fmt.Sprint("UPDATE account SET balance = balance + 1 WHERE id = ", accounts))
		return s.work.Record(r)
	}

	options = append([]concordat.Option{concordat.WithTimeout(runTimeout)}, options...)
	return s.work.Transfer(ctx, kind, number, map[string]*sql.DB{bank: bankPool, books: s.books}, options...)
}

func executeAll(ctx context.Context, db *sql.DB, statements []string) error {
	for _, statement := range statements {
		if _, err := db.ExecContext(ctx, statement); err != nil {
			return err
		}
	}
	return nil
}

// startLoad makes requests until stopLoad. One of the interactive clients has the library's default of no retries.
func (s *system) startLoad() {
	clients := []func(){func() { s.request(interactive, s.bank, concordat.WithMaxRetries(0)) }}
	for _, kind := range []string{interactive, submitted, submitted, plainSQL} {
		clients = append(clients, func() { s.request(kind, s.bank) })
	}
	s.stopLoad = workload.Repeat(s.t.Context(), cmp.Or(s.interval, pause), clients...)
}

// prepareSlowTransfer returns when two services have prepared the branches of a transfer. Its caller commits only when
// the returned function is called.
func (s *system) prepareSlowTransfer() (finish func()) {
	number := s.work.NextNumber()
	part := func(db *sql.DB, amount int) string { // on an account of its own
		return s.startService(db, fmt.Sprintf("INSERT INTO ledger VALUES (%d)", number), fmt.Sprintf("INSERT INTO account VALUES (%d, %d)", accounts+number, amount))
	}
	services := []string{part(s.bank, -1), part(s.books, 1)}

	prepared := make(chan struct{})
	proceed := make(chan struct{})
	ended := make(chan error, 1)
	signal := sync.OnceFunc(func() { close(prepared) })
	transfer := func(ctx context.Context) error {
		for _, url := range services {
			if err := callService(ctx, url); err != nil {
				return err
			}
		}
		signal()
		<-proceed
		return nil
	}

	eventually.NoError(s.t, func() error {
		go func() {
			_, err := s.client.Transaction(s.t.Context(), transfer, concordat.WithTimeout(time.Minute), concordat.WithMaxRetries(100))
			ended <- err
		}()
		select {
		case <-prepared:
			return nil
		case err := <-ended:
			return fmt.Errorf("the slow transfer has ended: %w", err)
		}
	})
	return func() {
		close(proceed)
		<-ended // with any outcome
	}
}

// When a parallel test closes an httptest.Server, that can break a call on http.DefaultTransport.
var services = &http.Client{Transport: concordat.Transport(&http.Transport{IdleConnTimeout: time.Minute})}

// callService calls a service in the transaction of ctx.
func callService(ctx context.Context, url string) error {
	req, _ := http.NewRequestWithContext(ctx, http.MethodPost, url, nil) // the URL is valid
	resp, err := services.Do(req)
	if err != nil {
		return err
	}
	if resp.Body.Close(); resp.StatusCode != http.StatusOK {
		return errors.New(resp.Status)
	}
	return nil
}

// startService returns the URL of a service that runs the statements.
func (s *system) startService(db *sql.DB, statements ...string) string {
	service, err := concordat.NewService(concordat.ServiceConfig{Default: concordat.Route{Incoming: concordat.Accept}})
	must(s.t, err)
	server := httptest.NewServer(service.Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := executeAll(r.Context(), db, statements); err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
		}
	})))
	s.t.Cleanup(server.Close)
	return server.URL
}

// awaitCommits waits until a few new transfers of each kind have committed.
func (s *system) awaitCommits() {
	s.t.Helper()
	s.work.AwaitCommits(s.t, transferKinds...)
}

// ledger returns the numbers of the transfers in a database.
func (s *system) ledger(db *sql.DB) map[int]bool {
	s.t.Helper()
	return workload.ReadLedger(s.t, db)
}

// prepared returns the prepared branches of a database.
func (s *system) prepared(kind string, admin *sql.DB) []map[string]string {
	if kind == "mysql" {
		return query(s.t, admin, "XA RECOVER")
	}
	return query(s.t, admin, "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()")
}

// settle stops the load, and waits until no branch is prepared.
func (s *system) settle() {
	s.t.Helper()
	s.stopLoad()
	eventually.NoError(s.t, func() error {
		if left := append(s.prepared(s.kind(), s.admin()), s.prepared("postgres", s.directBooks)...); len(left) > 0 {
			return fmt.Errorf("branches stay prepared: %v", left)
		}
		return nil
	})
}

// audit stops the load, and returns the transfers that books has and bank lacks, by their ids. Any other difference
// between the databases and what the application was told fails the test. It does not ask Concordat.
func (s *system) audit() (lost map[string]request) {
	s.t.Helper()
	s.settle()
	found := map[string]workload.Contents{
		bank:  workload.ReadDatabase(s.t, open(s.t, s.kind(), s.dsn(s.primary()))),
		books: workload.ReadDatabase(s.t, s.directBooks),
	}

	lost, err := s.work.AuditLoss(found, bank)
	if err != nil {
		s.t.Error(err)
	}
	s.t.Logf("audit: %d transfers have committed, and bank lacks %d", len(found[books].Ledger), len(lost))
	return lost
}

// reportPause logs how long after plain SQL each kind of transfer has committed again. It asserts nothing, because the
// machine may be busy.
func (s *system) reportPause() {
	s.t.Helper()
	outage := s.moved
	for _, r := range s.work.Matching(func(r request) bool { return r.Kind == plainSQL && r.Err != nil }) {
		if r.Begun.After(outage) {
			outage = r.Begun
		}
	}
	plain := s.work.Matching(func(r request) bool { return r.Kind == plainSQL && r.Err == nil && r.Begun.After(outage) })
	if outage.IsZero() || len(plain) == 0 {
		return
	}

	var pauses []string
	for _, kind := range transferKinds {
		commits := s.work.Matching(func(r request) bool { return r.Kind == kind && r.Err == nil && r.Ended.After(plain[0].Begun) })
		if len(commits) == 0 {
			return
		}

		// A new primary may confirm a write or two before it begins to wait for a synchronous replica.
		resumed := plain[0].Ended
		for _, r := range plain {
			if waited := r.Ended.Sub(r.Begun) > time.Second; waited && r.Begun.Before(commits[0].Ended) {
				resumed = r.Ended
			}
		}
		pauses = append(pauses, fmt.Sprintf("%s %.1f s", kind, max(0, commits[0].Ended.Sub(resumed)).Seconds()))
	}
	s.t.Log("commits resumed after plain SQL:", strings.Join(pauses, ", "))
}

func sortedKeys[V any](m map[string]V) []string { return slices.Sorted(maps.Keys(m)) }
