package databases

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/seed"
)

const (
	accounts = 16 // per participant, initially 0
	// poison is an amount that only aborting transactions write. Reading a balance near it is a dirty read.
	poison = 1_000_000_000_000
)

// posting is one branch's part of a transfer.
type posting struct {
	kind           string
	account, delta int
}

// load transfers money between the three participants and records every outcome for audit.
type load struct {
	w       *fixture
	before  map[string]contents // of each participant
	next    atomic.Int64
	commits atomic.Int64 // of submitted transfers
	runs    atomic.Int64 // committed interactive transactions
	audits  atomic.Int64 // sums read by transactions
	reads   atomic.Int64 // direct reads of the databases
	bumps   atomic.Int64 // of the counter

	mu       sync.Mutex // guards the fields below
	postings map[string][]posting
	outcomes map[string]pb.Outcome          // by mark; UNSPECIFIED: unknown
	unknown  map[string]*rpc.UnknownOutcome // by mark
	aborts   map[pb.Reason_Code]int
}

func newLoad(w *fixture) *load {
	return &load{
		w: w, before: map[string]contents{pg: w.contents(pg), maria: w.contents(maria), kv: w.contents(kv)},
		postings: map[string][]posting{}, outcomes: map[string]pb.Outcome{},
		unknown: map[string]*rpc.UnknownOutcome{}, aborts: map[pb.Reason_Code]int{},
	}
}

// run generates load until ctx is done.
func (l *load) run(ctx context.Context, clients int) {
	var wg sync.WaitGroup
	loop := func(do func(*client.Client)) {
		wg.Go(func() {
			c, err := l.w.Cluster.Cluster.Client()
			if err != nil {
				l.w.T.Error(err)
				return
			}
			defer c.Close()
			for ctx.Err() == nil {
				do(c)
			}
		})
	}
	for range clients {
		loop(l.transfer)
	}
	for range 2 {
		loop(every(ctx, 20*time.Millisecond, l.bump))
		loop(every(ctx, 50*time.Millisecond, l.interact))
	}
	// Rate-limit sums, which lock all accounts, and reads, which would spin.
	loop(every(ctx, time.Second, l.sum))
	for _, v := range dbs {
		loop(every(ctx, 10*time.Millisecond, func(*client.Client) { l.checkNoDirtyRead(ctx, v) }))
	}
	wg.Wait()
}

// every limits do to one call per interval.
func every(ctx context.Context, interval time.Duration, do func(*client.Client)) func(*client.Client) {
	tick := time.NewTicker(interval)
	context.AfterFunc(ctx, tick.Stop)
	return func(c *client.Client) {
		select {
		case <-tick.C:
			do(c)
		case <-ctx.Done():
		}
	}
}

// transfer moves money between two or three participants. Every eighth transfer writes poison and must abort.
func (l *load) transfer(c *client.Client) {
	n := l.next.Add(1)
	mark := fmt.Sprintf("t-%d", n)
	kinds := []string{pg, maria, kv}
	seed.Rand.Shuffle(len(kinds), func(i, j int) { kinds[i], kinds[j] = kinds[j], kinds[i] })
	poisoned := n%8 == 0
	if n%3 == 0 && !poisoned {
		kinds = kinds[:2]
	}
	amount := 1 + seed.Rand.IntN(100)
	if poisoned {
		amount = poison
	}
	var postings []posting
	var branches []*pb.Branch
	for i, kind := range kinds {
		p := posting{kind, seed.Rand.IntN(accounts), amount}
		if i == 0 {
			p.delta = -amount * (len(kinds) - 1)
		}
		postings = append(postings, p)
		if poisoned && i == 0 {
			branches = append(branches, refused(kind, mark, p.account, p.delta))
			continue
		}
		branches = append(branches, entry(kind, mark, p.account, p.delta))
	}
	r, err := submit(c, &pb.SubmitRequest{Id: &mark, Branches: branches})
	if err == nil && poisoned && r.GetOutcome() != pb.Outcome_ABORT {
		l.w.T.Errorf("%s: got %v, want ABORT", mark, r)
	}
	l.record(mark, postings, r, err)
}

// budget limits lock waits to a quarter of its value, which resolves deadlocks across the databases.
const budget = 2 * time.Second

// sumBudget is longer, so that a sum, which locks every account, outlasts the transfers it deadlocks with.
const sumBudget = 4 * budget

// submit waits for five budgets, so that the cluster can retry after conflicts.
func submit(c *client.Client, req *pb.SubmitRequest) (*pb.TransactionResponse, error) {
	if req.Timeout == nil {
		req.Timeout = durationpb.New(budget)
	}
	ctx, cancel := context.WithTimeout(context.Background(), 5*req.GetTimeout().AsDuration())
	defer cancel()
	return c.Submit(ctx, req)
}

func (l *load) record(mark string, postings []posting, r *pb.TransactionResponse, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.postings[mark] = postings
	switch unknown, isUnknown := errors.AsType[*rpc.UnknownOutcome](err); {
	case isUnknown:
		l.unknown[mark] = unknown
	case err != nil:
		l.outcomes[mark] = pb.Outcome_ABORT // rejected before it began
	default:
		l.outcomes[mark] = r.GetOutcome()
		switch {
		case r.GetOutcome() != pb.Outcome_COMMIT:
			l.aborts[r.GetReason().GetCode()]++
		case r.GetRun() != "":
			l.runs.Add(1)
		default:
			l.commits.Add(1)
		}
	}
}

// bump reads the counters of both databases directly and increments them by compare-and-swap.
func (l *load) bump(c *client.Client) {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	var branches []*pb.Branch
	for kind, v := range dbs {
		n, err := v.number(ctx, "SELECT n FROM counter")
		if err != nil {
			return // the server is down
		}
		branches = append(branches, sqlBranch(kind, one(kind, "UPDATE counter SET n = ? WHERE n = ?", n+1, n)))
	}
	r, err := submit(c, &pb.SubmitRequest{Branches: branches})
	var unknown *rpc.UnknownOutcome
	if errors.As(err, &unknown) {
		r, err = l.resolveUnknown(unknown)
		if err != nil {
			l.w.T.Error(err)
		}
	}
	if err == nil && r.GetOutcome() == pb.Outcome_COMMIT {
		l.bumps.Add(1)
	}
}

// sum reads all accounts with locks in one transaction and checks that they add up to 0.
func (l *load) sum(c *client.Client) {
	all := statement{SQL: "SELECT balance FROM acct ORDER BY id FOR UPDATE"}
	var gets []operation
	for a := range accounts {
		gets = append(gets, operation{"op": "get", "key": fmt.Sprintf("acct/%d", a)})
	}
	r, err := submit(c, &pb.SubmitRequest{Timeout: durationpb.New(sumBudget), Branches: []*pb.Branch{
		sqlBranch(pg, all), sqlBranch(maria, all), ops(gets...),
	}})
	if err != nil || r.GetOutcome() != pb.Outcome_COMMIT || r.GetResults() != pb.Results_RESULTS_COMPLETE {
		return
	}
	total := 0
	for _, b := range r.GetBranches() {
		n, err := addUp(b.GetResult())
		if err != nil {
			l.w.T.Errorf("the result of %s: %v: %s", b.GetParticipant(), err, b.GetResult())
		}
		total += n
	}
	if total != 0 {
		l.w.T.Errorf("the accounts add up to %d, want 0: %v", total, r)
	}
	l.audits.Add(1)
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
func (l *load) checkNoDirtyRead(ctx context.Context, v *directDB) {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	most, err := v.number(ctx, "SELECT MAX(ABS(balance)) FROM acct")
	if err != nil {
		return // the server is down
	}
	if most > poison/2 {
		l.w.T.Errorf("an account with %d was read, which was never committed", most)
	}
	l.reads.Add(1)
}

// resolveUnknown aborts the transaction if it is undecided, and returns its outcome.
func (l *load) resolveUnknown(u *rpc.UnknownOutcome) (*pb.TransactionResponse, error) {
	return l.w.Client.Abort(within(l.w.T), &pb.AbortRequest{Id: u.ID, Since: &u.Since})
}
