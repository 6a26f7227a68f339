package databases

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	concordat "github.com/concordat-tx/concordat/sdk/go"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/seed"
	"github.com/concordat-tx/concordat/test/support/workload"
)

const (
	accounts = 32 // per participant, initially 0
	// contended is the number of accounts that submitted transfers and sums compete for. Interactive transfers use the
	// others, so that a run which a kill interrupts does not hold up all clients until its timeout.
	contended = accounts / 2
	// poison is an amount that only aborting transactions write. Reading a balance near it is a dirty read.
	poison = 1_000_000_000_000

	// budget limits lock waits to a quarter of its value, which resolves deadlocks across the databases.
	budget = 2 * time.Second
	// sumBudget is longer, so that a sum, which locks many accounts, outlasts the transfers it deadlocks with.
	sumBudget = 4 * budget
)

// load is the shared workload over the fixture's participants, with further clients that test isolation.
type load struct {
	workload.Load
	w     *fixture
	total int // of the contended accounts, which no transfer changes

	refusals atomic.Int64 // transactions that wrote poison
	sums     atomic.Int64 // sums read by transactions
	reads    atomic.Int64 // direct reads of the databases
	bumps    atomic.Int64 // of the counter
}

func newLoad(w *fixture, participants ...string) *load {
	l := &load{w: w, Load: workload.Load{Participants: participants, Store: kv, Accounts: accounts}}
	before := l.contents()
	l.ContinueFrom(before)

	for _, contents := range before {
		for account := range contended {
			l.total += contents.Balances[account]
		}
	}
	return l
}

// start runs all clients through the Go library, until stop is called.
func (l *load) start() (stop func()) {
	t := l.w.T
	l.Client = l.w.newLibraryClient()
	pools := l.w.wrappedPools()

	// A random account makes the transfers meet in every order.
	transfer := func(kind string) func() {
		return func() {
			ctx, cancel := withRetries(budget)
			defer cancel()
			account := seed.Rand.IntN(contended)
			if kind == workload.Interactive {
				account += contended
			}
			l.Transfer(ctx, kind, l.NextNumber()*accounts+account, pools, concordat.WithTimeout(budget))
		}
	}

	ctx := t.Context()
	stops := []func(){
		workload.Repeat(ctx, 0, slices.Repeat([]func(){transfer(workload.Submitted)}, 10)...),
		workload.Repeat(ctx, 50*time.Millisecond, transfer(workload.Interactive), transfer(workload.Interactive), l.writePoison),
		workload.Repeat(ctx, 20*time.Millisecond, l.bump, l.bump),
		workload.Repeat(ctx, 10*time.Millisecond, func() { l.checkNoDirtyRead(pg) }, func() { l.checkNoDirtyRead(maria) }),
		workload.Repeat(ctx, time.Second, l.sum), // it locks all contended accounts
	}
	return func() {
		for _, stop := range stops {
			stop()
		}
	}
}

// wrappedPools returns a pool of the Go library for each database.
func (w *fixture) wrappedPools() map[string]*sql.DB {
	pools := map[string]*sql.DB{}
	for _, kind := range databases {
		pool := concordat.WrapDB(connect(w.T, kind, dbs[kind].dsn).DB)
		w.T.Cleanup(func() { _ = pool.Close() })
		pools[kind] = pool
	}
	return pools
}

// newLibraryClient returns a client of an application that may use all participants.
func (w *fixture) newLibraryClient() *concordat.Client {
	identity := auth.Client.Named("teller")
	_, err := w.Client.SetGrant(within(w.T), &pb.Grant{Identity: identity.String(), Participants: []string{kv, pg, maria}})
	must(w.T, err)

	config := concordat.Config{Credentials: filepath.Join(w.T.TempDir(), "teller.pem")}
	must(w.T, os.WriteFile(config.Credentials, certs.For(identity).PEM(), 0o600))
	for _, n := range w.Nodes {
		config.Nodes = append(config.Nodes, w.URL(n))
	}

	client, err := concordat.NewClient(config)
	must(w.T, err)
	w.T.Cleanup(func() { client.Close() })
	return client
}

// withRetries returns a context that lasts for five budgets, so that a transaction can be retried after conflicts.
func withRetries(budget time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.Background(), 5*budget)
}

func (l *load) submit(budget time.Duration, branches ...*pb.Branch) (concordat.Result, error) {
	var payloads []concordat.Branch
	for _, b := range branches {
		payloads = append(payloads, concordat.Branch{Participant: b.GetParticipant(), Payload: json.RawMessage(b.GetPayload())})
	}

	ctx, cancel := withRetries(budget)
	defer cancel()
	return l.Client.Submit(ctx, payloads, concordat.WithTimeout(budget))
}

// commits returns the number of committed transfers of a kind.
func (l *load) commits(kind string) int {
	return len(l.Matching(func(r workload.Request) bool { return r.Kind == kind && r.Err == nil }))
}

// logProgress logs what each kind of client has achieved.
func (l *load) logProgress() {
	failed := l.Matching(func(r workload.Request) bool { return r.Err != nil })
	l.w.T.Logf("%d submitted and %d interactive transfers committed, and %d failed; %d refusals, %d sums, %d plain reads, %d increments",
		l.commits(workload.Submitted), l.commits(workload.Interactive), len(failed), l.refusals.Load(), l.sums.Load(), l.reads.Load(), l.bumps.Load())
}

// writePoison submits a transaction that changes an account everywhere, and that one participant refuses.
func (l *load) writePoison() {
	n := int(l.refusals.Add(1))
	mark := fmt.Sprint("poison-", n)

	var branches []*pb.Branch
	for i, kind := range l.Participants {
		write := entry
		if i == n%len(l.Participants) {
			write = refused
		}
		branches = append(branches, write(kind, mark, seed.Rand.IntN(contended), poison))
	}

	if _, err := l.submit(budget, branches...); err == nil {
		l.w.T.Errorf("%s has committed", mark)
	}
}

// bump reads the counters of both databases directly and increments them by compare-and-swap.
func (l *load) bump() {
	ctx, cancel := withRetries(budget)
	defer cancel()
	var branches []*pb.Branch
	for kind, v := range dbs {
		n, err := v.number(ctx, "SELECT n FROM counter")
		if err != nil {
			return // the server is down
		}
		branches = append(branches, sqlBranch(kind, one(kind, "UPDATE counter SET n = ? WHERE n = ?", n+1, n)))
	}

	result, err := l.submit(budget, branches...)
	if err == nil || errors.Is(err, concordat.ErrUnknownOutcome) && l.w.resolveUnknown(result.ID) == pb.Outcome_COMMIT {
		l.bumps.Add(1)
	}
}

// sum reads the contended accounts with locks in one transaction, and checks their total.
func (l *load) sum() {
	all := statement{SQL: fmt.Sprintf("SELECT balance FROM account WHERE id < %d ORDER BY id FOR UPDATE", contended)}
	var gets []operation
	for a := range contended {
		gets = append(gets, operation{"op": "get", "key": workload.AccountKey(a)})
	}
	r, err := l.submit(sumBudget, sqlBranch(pg, all), sqlBranch(maria, all), ops(gets...))
	if err != nil || len(r.Results) < len(l.Participants) { // a new leader does not have the results
		return
	}

	total := 0
	for participant, result := range r.Results {
		n, err := addUp(result)
		if err != nil {
			l.w.T.Errorf("the result of %s: %v: %s", participant, err, result)
		}
		total += n
	}
	if total != l.total {
		l.w.T.Errorf("the accounts add up to %d, want %d: %s", total, l.total, r.Results)
	}
	l.sums.Add(1)
}

// addUp returns the sum of all numbers in a branch's result.
func addUp(result []byte) (sum int, err error) {
	var found struct {
		Results []struct {
			Rows  [][1]int // of a database
			Value int      // of the KV store; 0 for a key that is not there yet
		}
	}
	err = json.Unmarshal(result, &found)
	for _, r := range found.Results {
		sum += r.Value
		for _, row := range r.Rows {
			sum += row[0]
		}
	}
	return sum, err
}

// checkNoDirtyRead reads the database directly and fails if it sees poison.
func (l *load) checkNoDirtyRead(kind string) {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	most, err := dbs[kind].number(ctx, "SELECT MAX(ABS(balance)) FROM account")
	if err != nil {
		return // the server is down
	}
	if most > poison/2 {
		l.w.T.Errorf("an account with %d was read, which was never committed", most)
	}
	l.reads.Add(1)
}

// resolveUnknown aborts a transaction if it is undecided, and returns its outcome.
func (w *fixture) resolveUnknown(id string) pb.Outcome {
	r, err := w.Client.Abort(within(w.T), &pb.AbortRequest{Id: id})
	if err != nil {
		w.T.Errorf("get the outcome of %s: %v", id, err)
	}
	return r.GetOutcome()
}

// record adds a transfer that the test has submitted itself.
func (l *load) record(number int, id string, outcome pb.Outcome) {
	r := workload.Request{Kind: workload.Submitted, Number: number, ID: id}
	if outcome != pb.Outcome_COMMIT {
		r.Err = concordat.ErrAborted
	}
	l.Record(r)
}

// branch returns a participant's part of such a transfer. In a database, it begins with the given statements.
func (l *load) branch(kind string, number int, first ...statement) *pb.Branch {
	if kind == kv {
		payload, err := json.Marshal(l.Branch(kv, number).Payload)
		must(l.w.T, err)
		return &pb.Branch{Participant: kv, Payload: payload}
	}

	for _, text := range l.Statements(kind, number) {
		first = append(first, one(kind, text))
	}
	return sqlBranch(kind, first...)
}

// contents reads the committed data of the load's participants.
func (l *load) contents() map[string]workload.Contents {
	l.w.T.Helper()
	found := map[string]workload.Contents{}
	for _, kind := range l.Participants {
		if kind == kv {
			found[kind] = workload.ParseStore(l.w.T, l.w.Scan(kv, ""))
		} else {
			found[kind] = workload.ReadDatabase(l.w.T, dbs[kind].DB)
		}
	}
	return found
}

// audit ends a load that start has run. Beyond the shared audit, it checks the outcomes that the cluster reports later,
// the locks of the store, and the counters.
func (l *load) audit() {
	t := l.w.T
	t.Helper()
	l.w.nothingPrepared(*settleLimit)

	lateOutcomes := map[int]pb.Outcome{}
	for _, r := range l.Matching(func(r workload.Request) bool { return errors.Is(r.Err, concordat.ErrUnknownOutcome) }) {
		lateOutcomes[r.Number] = l.w.resolveUnknown(r.ID)
	}
	l.w.nothingPrepared(*settleLimit)
	eventually.Within(t, *settleLimit, "no lock is left in the KV", func() bool {
		r, err := l.w.Client.ScanKV(within(t), kv, &pb.ScanRequest{Limit: 1})
		return err == nil && r.GetLocks() == 0
	})

	found := l.contents()
	must(t, l.Audit(found))
	for number, outcome := range lateOutcomes {
		if applied := found[pg].Ledger[number]; applied != (outcome == pb.Outcome_COMMIT) {
			t.Errorf("transfer %d has the outcome %v, but in the ledger: %v", number, outcome, applied)
		}
	}
	for _, kind := range databases {
		if n, err := dbs[kind].number(within(t), "SELECT n FROM counter"); err != nil || n != l.bumps.Load() {
			t.Errorf("%s: the counter is %d, %v; want %d", kind, n, err, l.bumps.Load())
		}
	}
}
