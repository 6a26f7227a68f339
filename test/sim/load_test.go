package sim

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/history"
)

const (
	accounts       = 4   // per participant
	initialBalance = 100 // per account
	lists          = 4   // per participant
	// epoch is the number of transactions that share a set of lists. It keeps the lists short.
	epoch         = 40
	clientTimeout = 20 * time.Second
)

// txn is a client's view of one transaction.
type txn struct {
	n            int
	participants []string
	id           string // of the last retry
	since        uint64
	outcome      pb.Outcome // OUTCOME_UNSPECIFIED if unknown
	reason       *pb.Reason
	rejected     bool // definitely never begun
	err          error
	began, ended time.Time
	ops          []history.Op // its appends of n, and then the lists that it read
}

// mark returns the key that counts the executions of t.
func (t *txn) mark() string { return fmt.Sprintf("done/%06d", t.n) }

// load runs the clients and records their results.
type load struct {
	sim    *simulation
	all    sync.WaitGroup
	cancel func() // tells the clients to stop

	mu         sync.Mutex // guards the fields below
	next       int
	txns       []*txn
	plainReads []*txn
	runs       []*run
	moments    []string // the result of each pause, for the statistics
	open       int      // transactions in flight
}

// start opens the accounts and starts the clients.
func (l *load) start() error {
	req := &pb.SubmitRequest{Id: new("opening"), Wait: pb.Wait_COMPLETED}
	var ops []string
	for k := range accounts {
		ops = append(ops, fmt.Sprintf(`{"op":"put","key":"acct/%d","value":%d}`, k, initialBalance))
	}
	for _, host := range l.sim.participantHosts {
		req.Branches = append(req.Branches, cluster.Branch(host, strings.Join(ops, ",")))
	}
	if r, err := l.sim.client.Submit(l.sim.ctx, req); r.GetOutcome() != pb.Outcome_COMMIT {
		return fmt.Errorf("open the accounts: %v, %v", r, err)
	}
	ctx, cancel := context.WithCancel(l.sim.ctx)
	l.cancel = cancel
	for i := range l.sim.profile.clients {
		random := l.sim.newRandom()
		l.all.Go(func() { l.client(ctx, fmt.Sprintf("c%d", i+1), random) })
	}
	if len(l.sim.profile.databases) > 0 {
		l.all.Go(func() { l.startRuns(ctx) })
	}
	if l.sim.profile.pauses {
		l.all.Go(func() { l.pauseOften(ctx) })
	}
	return nil
}

// stop waits until the clients have ended their transactions.
func (l *load) stop() {
	l.cancel()
	l.all.Wait()
}

// now returns the number of transactions in flight and the number begun so far.
func (l *load) now() (open, begun int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.open, l.next
}

// client runs transactions and plain reads until ctx is done.
func (l *load) client(ctx context.Context, host string, random *rand.Rand) {
	c := l.sim.newClient(host)
	defer c.Close()
	for sleep(ctx, upTo(random, l.sim.profile.pause)) == nil {
		if random.IntN(5) == 0 {
			l.plainRead(c, random)
		} else {
			l.runTxn(c, random)
		}
	}
}

// plainRead atomically reads the current lists of one participant outside a transaction (P13).
func (l *load) plainRead(c *client.Client, random *rand.Rand) {
	host := l.sim.participantHosts[random.IntN(len(l.sim.participantHosts))]
	t := &txn{id: "read", began: time.Now()}
	_, begun := l.now()
	var keys []string
	for k := range lists {
		keys = append(keys, fmt.Sprintf("list/%d/%d", begun/epoch, k))
	}
	items, err := c.ReadKV(l.sim.within(clientTimeout), host, keys...)
	if err != nil {
		return // a read may fail; only wrong results are violations
	}
	t.ended = time.Now()
	t.outcome = pb.Outcome_COMMIT
	for _, item := range items {
		l.recordRead(t, host+"/"+item.GetKey(), item.GetValueJson())
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.plainReads = append(l.plainReads, t)
}

// recordRead records a list that t read. A missing key is an empty list.
func (l *load) recordRead(t *txn, key string, value []byte) {
	list := []int64{}
	if err := json.Unmarshal(value, &list); err != nil && len(value) > 0 {
		l.sim.fail("%s: %s is %s: %v", t.id, key, value, err)
	}
	t.ops = append(t.ops, history.Op{Key: key, List: list})
}

// checkNoneBegan fails if a transaction began at host after its removal started.
func (l *load) checkNoneBegan(host string, closed time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, t := range l.txns {
		if t.began.After(closed) && t.outcome != pb.Outcome_OUTCOME_UNSPECIFIED && slices.Contains(t.participants, host) && t.reason.GetCode() != pb.Reason_REQUESTED {
			l.sim.fail("%s began at %s, which was closed", t.id, host)
		}
	}
}

// runTxn submits one random transaction and records the result.
func (l *load) runTxn(c *client.Client, random *rand.Rand) {
	l.mu.Lock()
	l.next++
	t := &txn{n: l.next, id: fmt.Sprintf("t-%d", l.next), began: time.Now()}
	l.txns = append(l.txns, t)
	l.open++
	l.mu.Unlock()
	req := l.request(t, random)
	limit := clientTimeout
	if random.IntN(20) == 0 {
		limit = 1 + upTo(random, 50*time.Millisecond) // simulates a client crash
	}
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	if random.IntN(25) == 0 { // race an Abort against the decision
		after := upTo(random, 300*time.Millisecond)
		l.all.Go(func() {
			if sleep(ctx, after) == nil {
				_, _ = c.Abort(ctx, &pb.AbortRequest{Id: *req.Id}) // the audit checks the outcome
			}
		})
	}
	r, err := c.Submit(ctx, req)
	if unknown, ok := errors.AsType[*rpc.UnknownOutcome](err); ok { // resolve it by id (P10)
		t.id = unknown.ID
		t.since = unknown.Since
		if r, err = c.Abort(l.sim.within(clientTimeout), &pb.AbortRequest{Id: t.id, Since: &t.since}); err != nil {
			err = &rpc.UnknownOutcome{ID: t.id, Since: t.since, Err: err}
		}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.open--
	if l.recordResponse(t, r, err); t.outcome != pb.Outcome_OUTCOME_UNSPECIFIED {
		t.ended = time.Now() // left zero for an unknown outcome, which may still commit
	}
}

// request returns a transaction that appends to and reads lists at one to three participants, and transfers
// money between the first two.
func (l *load) request(t *txn, random *rand.Rand) *pb.SubmitRequest {
	hosts := slices.Clone(l.sim.participantHosts)
	random.Shuffle(len(hosts), func(i, j int) { hosts[i], hosts[j] = hosts[j], hosts[i] })
	t.participants = hosts[:1+random.IntN(len(hosts))]
	req := &pb.SubmitRequest{Id: new(t.id), Wait: pb.Wait(random.IntN(2))}
	amount := 1 + random.IntN(30)
	for i, host := range t.participants {
		ops := fmt.Sprintf(`{"op":"add","key":%q,"delta":1}`, t.mark())
		if len(t.participants) > 1 && i < 2 {
			ops += fmt.Sprintf(`,{"op":"add","key":"acct/%d","delta":%d,"min":0}`, random.IntN(accounts), amount*(2*i-1))
		}
		key := fmt.Sprintf("list/%d/%d", t.n/epoch, random.IntN(lists))
		if random.IntN(3) > 0 {
			ops += fmt.Sprintf(`,{"op":"append","key":%q,"value":%d}`, key, t.n)
			t.ops = append(t.ops, history.Op{Key: host + "/" + key, Append: true, Value: int64(t.n)})
		}
		req.Branches = append(req.Branches, cluster.Branch(host, ops+fmt.Sprintf(`,{"op":"get","key":%q}`, key)))
	}
	return req
}

// recordResponse stores the result of a call in t. The caller must hold l.mu.
func (l *load) recordResponse(t *txn, r *pb.TransactionResponse, err error) {
	if err != nil {
		t.err = err
		t.rejected = !errors.As(err, new(*rpc.UnknownOutcome)) && rpc.ReasonOf(err) != rpc.ReasonExpired
		return
	}
	t.id = r.GetId()
	t.outcome = r.GetOutcome()
	t.reason = r.GetReason()
	if t.outcome != pb.Outcome_COMMIT {
		return
	}
	for _, b := range r.GetBranches() {
		var result struct {
			Results []struct {
				Key   string
				Value json.RawMessage
			}
		}
		if err := json.Unmarshal(b.GetResult(), &result); err != nil {
			l.sim.fail("%s: result of %s: %v", t.id, b.GetParticipant(), err)
		}
		for _, op := range result.Results {
			if strings.HasPrefix(op.Key, "list/") {
				l.recordRead(t, b.GetParticipant()+"/"+op.Key, op.Value)
			}
		}
	}
}
