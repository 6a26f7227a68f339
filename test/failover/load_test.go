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
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// The kinds of requests. The first two are transfers, which the application names so. The third is a write to bank
// without Concordat, over the same address, which shows since when the database itself works.
const (
	interactive = "interactive"
	submitted   = "submitted"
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

// request is a request that has ended.
type request struct {
	kind         string
	number       int    // in the ledgers
	id           string // in the cluster
	begun, ended time.Time
	err          error
}

// load makes requests and remembers them.
type load struct {
	config      concordat.Config
	booksDSN    string
	client      *concordat.Client
	bank, books *sql.DB       // wrapped
	plain       *sql.DB       // of bank
	interval    time.Duration // replaces pause, unless it is 0

	numbers  atomic.Int64
	stopLoad func() // waits for the requests that are running

	mu       sync.Mutex
	requests []request // in the order of their ends
}

func createTables(s *system, db *sql.DB) {
	var rows []string
	for id := range accounts + 1 { // the last is for plain SQL
		rows = append(rows, fmt.Sprintf("(%d, 0)", id))
	}
	execute(s.t, db,
		"CREATE TABLE ledger (transfer bigint PRIMARY KEY)",
		"CREATE TABLE account (id int PRIMARY KEY, balance bigint NOT NULL)",
		"INSERT INTO account VALUES "+strings.Join(rows, ", "))
}

// entry returns one database's part of a transfer.
func entry(transfer, amount int) []string {
	return []string{
		fmt.Sprintf("UPDATE account SET balance = balance + %d WHERE id = %d", amount, transfer%accounts),
		fmt.Sprintf("INSERT INTO ledger (transfer) VALUES (%d)", transfer),
	}
}

// request makes one request. An interactive transfer reaches bank through the given wrapped pool.
func (s *system) request(kind string, bankPool *sql.DB, options ...concordat.Option) request {
	return s.requestWithNumber(int(s.numbers.Add(1)), kind, bankPool, options...)
}

func (s *system) requestWithNumber(number int, kind string, bankPool *sql.DB, options ...concordat.Option) request {
	ctx, cancel := context.WithTimeout(s.t.Context(), cluster.Patience)
	defer cancel()
	r := request{kind: kind, number: number, begun: time.Now()}
	options = append([]concordat.Option{concordat.WithName(kind), concordat.WithTimeout(runTimeout)}, options...)

	var result concordat.Result
	switch kind {
	case interactive:
		result, r.err = s.client.Transaction(ctx, func(ctx context.Context) error {
			if err := executeAll(ctx, bankPool, entry(r.number, -1)); err != nil {
				return err
			}
			return executeAll(ctx, s.books, entry(r.number, 1))
		}, options...)
	case submitted:
		result, r.err = s.client.Submit(ctx, []concordat.Branch{branch(bank, entry(r.number, -1)), branch(books, entry(r.number, 1))}, options...)
	case plainSQL:
		_, r.err = s.plain.ExecContext(ctx, fmt.Sprint("UPDATE account SET balance = balance + 1 WHERE id = ", accounts))
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	r.id = result.ID
	r.ended = time.Now()
	s.requests = append(s.requests, r)
	return r
}

func executeAll(ctx context.Context, db *sql.DB, statements []string) error {
	for _, statement := range statements {
		if _, err := db.ExecContext(ctx, statement); err != nil {
			return err
		}
	}
	return nil
}

func branch(participant string, statements []string) concordat.Branch {
	var list []map[string]string
	for _, statement := range statements {
		list = append(list, map[string]string{"sql": statement})
	}
	return concordat.Branch{Participant: participant, Payload: map[string]any{"statements": list}}
}

// startLoad makes requests until stopLoad.
func (s *system) startLoad() {
	running, stop := context.WithCancel(s.t.Context())
	var all sync.WaitGroup
	s.stopLoad = func() {
		stop()
		all.Wait()
	}

	for _, kind := range []string{interactive, interactive, submitted, submitted, plainSQL} {
		all.Go(func() {
			for ; running.Err() == nil; time.Sleep(cmp.Or(s.interval, pause)) {
				s.request(kind, s.bank)
			}
		})
	}
}

// prepareSlowTransfer returns when two services have prepared the branches of a transfer. Its caller commits only when
// the returned function is called.
func (s *system) prepareSlowTransfer() (finish func()) {
	number := int(s.numbers.Add(1))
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
			_, err := s.client.Transaction(s.t.Context(), transfer, concordat.WithTimeout(time.Minute))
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

// callService calls a service in the transaction of ctx.
func callService(ctx context.Context, url string) error {
	req, _ := http.NewRequestWithContext(ctx, http.MethodPost, url, nil) // the URL is valid
	resp, err := (&http.Client{Transport: concordat.Transport(http.DefaultTransport)}).Do(req)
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

// matching returns the requests that have ended and match.
func (s *system) matching(match func(request) bool) []request {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(s.requests), func(r request) bool { return !match(r) })
}

// awaitCommits waits until a few new transfers of each kind have committed.
func (s *system) awaitCommits() {
	s.t.Helper()
	const few = 3
	now := time.Now()
	for _, kind := range transferKinds {
		eventually.NoError(s.t, func() error {
			if len(s.matching(func(r request) bool { return r.kind == kind && r.begun.After(now) && r.err == nil })) >= few {
				return nil
			}
			failed := s.matching(func(r request) bool { return r.kind == kind && r.err != nil })
			return fmt.Errorf("%s transfers do not commit; the last failures: %v", kind, failed[max(0, len(failed)-3):])
		})
	}
}

func (r request) String() string {
	return fmt.Sprintf("%s transfer %d (%s, error: %v)", r.kind, r.number, r.id, r.err)
}

// ledger returns the numbers of the transfers in a database.
func (s *system) ledger(db *sql.DB) map[int]bool {
	s.t.Helper()
	numbers := map[int]bool{}
	for _, row := range query(s.t, db, "SELECT transfer FROM ledger") {
		number, err := strconv.Atoi(row["transfer"])
		must(s.t, err)
		numbers[number] = true
	}
	return numbers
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
	directBank := open(s.t, s.kind(), s.dsn(s.primary()))
	inBank, inBooks := s.ledger(directBank), s.ledger(s.directBooks)

	lost = map[string]request{}
	for _, r := range s.matching(func(r request) bool { return r.kind != plainSQL }) {
		committed := r.err == nil
		failed := r.err != nil && !errors.Is(r.err, concordat.ErrUnknownOutcome)
		switch {
		case committed && !inBooks[r.number]:
			s.t.Errorf("books lacks the %v", r)
		case failed && inBooks[r.number]:
			s.t.Errorf("books has the %v", r)
		case inBank[r.number] && !inBooks[r.number]:
			s.t.Errorf("only bank has the %v", r)
		case inBooks[r.number] && !inBank[r.number]:
			lost[r.id] = r
		}
	}

	total := fmt.Sprint("SELECT sum(balance) FROM account WHERE id < ", accounts)
	if got, want := value(s.t, directBank, total), strconv.Itoa(-len(inBank)); got != want {
		s.t.Errorf("the balances in bank add up to %s, and its ledger to %s", got, want)
	}
	if got, want := value(s.t, s.directBooks, total), strconv.Itoa(len(inBooks)); got != want {
		s.t.Errorf("the balances in books add up to %s, and its ledger to %s", got, want)
	}
	s.t.Logf("audit: %d transfers have committed, and bank lacks %d", len(inBooks), len(lost))
	return lost
}

// reportPause logs how long after plain SQL each kind of transfer has committed again. It asserts nothing, because the
// machine may be busy.
func (s *system) reportPause() {
	s.t.Helper()
	outage := s.moved
	for _, r := range s.matching(func(r request) bool { return r.kind == plainSQL && r.err != nil }) {
		if r.begun.After(outage) {
			outage = r.begun
		}
	}
	plain := s.matching(func(r request) bool { return r.kind == plainSQL && r.err == nil && r.begun.After(outage) })
	if outage.IsZero() || len(plain) == 0 {
		return
	}

	var pauses []string
	for _, kind := range transferKinds {
		commits := s.matching(func(r request) bool { return r.kind == kind && r.err == nil && r.ended.After(plain[0].begun) })
		if len(commits) == 0 {
			return
		}

		// A new primary may confirm a write or two before it begins to wait for a synchronous replica.
		resumed := plain[0].ended
		for _, r := range plain {
			if waited := r.ended.Sub(r.begun) > time.Second; waited && r.begun.Before(commits[0].ended) {
				resumed = r.ended
			}
		}
		pauses = append(pauses, fmt.Sprintf("%s %.1f s", kind, max(0, commits[0].ended.Sub(resumed)).Seconds()))
	}
	s.t.Log("commits resumed after plain SQL:", strings.Join(pauses, ", "))
}

func sortedKeys[V any](m map[string]V) []string { return slices.Sorted(maps.Keys(m)) }
