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

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/cluster"
)

const (
	accounts = 4   // of each participant
	opening  = 100 // of each account
	lists    = 4   // of each participant
	// epoch is how many transactions share one generation of lists, so that none grows long.
	epoch = 40
	// patience is how long a client stays with one transaction.
	patience = 20 * time.Second
)

// told is one transaction as its client knows it.
type told struct {
	n            int
	participants []string
	id           string // of the try that counts
	since        uint64
	outcome      pb.Outcome // OUTCOME_UNSPECIFIED: not known
	reason       *pb.Reason
	refused      bool // definitely never begun
	err          error
	began, ended time.Time
	appended     []cell         // list elements, of this transaction's number
	read         map[cell][]int // lists as seen
}

// mark is the key that the transaction counts its executions in.
func (t *told) mark() string { return fmt.Sprintf("done/%06d", t.n) }

// cell is a key of a participant.
type cell struct{ participant, key string }

func (c cell) String() string { return c.participant + "/" + c.key }

// load is what the clients do, and what they were told.
type load struct {
	world *world
	all   sync.WaitGroup

	mu   sync.Mutex // guards what follows
	next int
	told []*told
	// looks are plain reads, which are transactions of their own.
	looks []*told
	open  int // transactions under way
}

// now is how many transactions are under way, and how many were begun so far.
func (l *load) now() (open, begun int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.open, l.next
}

// prepare opens the accounts.
func (l *load) prepare(ctx context.Context) error {
	req := &pb.SubmitRequest{Id: proto.String("opening"), Wait: pb.Wait_COMPLETED}
	for _, host := range l.world.partHosts {
		var ops []string
		for k := range accounts {
			ops = append(ops, fmt.Sprintf(`{"op":"put","key":"acct/%d","value":%d}`, k, opening))
		}
		req.Branches = append(req.Branches, cluster.Branch(host, strings.Join(ops, ",")))
	}
	r, err := l.world.client.Submit(ctx, req)
	if err == nil && r.GetOutcome() != pb.Outcome_COMMIT {
		err = fmt.Errorf("opening aborted: %v", r.GetReason())
	}
	return err
}

// client submits until ctx ends. Now and then it dies in the middle.
func (l *load) client(ctx context.Context, host string, random *rand.Rand) {
	c := l.world.newClient(host)
	defer func() { _ = c.Close() }()
	for sleep(ctx, time.Duration(random.Int64N(int64(l.world.profile.pause)))) == nil {
		if random.IntN(5) == 0 {
			l.look(c, random)
		} else {
			l.one(c, random)
		}
	}
}

// look is a plain read of some lists of one participant, at one point in time (P13).
func (l *load) look(c *client.Client, random *rand.Rand) {
	host := l.world.partHosts[random.IntN(len(l.world.partHosts))]
	t := &told{n: -1, id: "read", read: map[cell][]int{}, began: time.Now()}
	_, begun := l.now()
	var keys []string
	for k := range lists {
		keys = append(keys, fmt.Sprintf("list/%d/%d", begun/epoch, k))
	}
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	items, err := c.ReadKV(ctx, host, keys...)
	if err != nil {
		return // a read may be refused, never wrong
	}
	t.ended, t.outcome = time.Now(), pb.Outcome_COMMIT
	for _, item := range items {
		l.noteRead(t, host, item.GetKey(), item.GetValueJson())
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.looks = append(l.looks, t)
}

// noteRead notes a list as it was read; one that is not there is empty.
func (l *load) noteRead(t *told, host, key string, value []byte) {
	list := []int{}
	if len(value) > 0 {
		if err := json.Unmarshal(value, &list); err != nil {
			l.world.fail("%s: %s of %s is %s: %v", t.id, key, host, value, err)
		}
	}
	t.read[cell{host, key}] = list
}

// noneBegan: no transaction began at a participant after it was closed.
func (l *load) noneBegan(host string, closed time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, t := range l.told {
		if t.began.After(closed) && t.outcome != pb.Outcome_OUTCOME_UNSPECIFIED && slices.Contains(t.participants, host) && t.reason.GetCode() != pb.Reason_REQUESTED {
			l.world.fail("%s began at %s, which was closed", t.id, host)
		}
	}
}

// one makes, submits and books one transaction.
func (l *load) one(c *client.Client, random *rand.Rand) {
	l.mu.Lock()
	l.next++
	t := &told{n: l.next, id: fmt.Sprintf("t-%d", l.next), read: map[cell][]int{}, began: time.Now()}
	l.told = append(l.told, t)
	l.open++
	l.mu.Unlock()
	req := l.request(t, random)
	limit := patience
	if random.IntN(20) == 0 {
		limit = time.Duration(1 + random.Int64N(int64(50*time.Millisecond))) // it dies
	}
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	if random.IntN(25) == 0 { // another client aborts it, at the moment of the decision or so
		after := time.Duration(random.Int64N(int64(300 * time.Millisecond)))
		l.all.Go(func() {
			if sleep(ctx, after) == nil {
				_, _ = c.Abort(ctx, &pb.AbortRequest{Id: *req.Id}) // whatever it is told, the audit looks at
			}
		})
	}
	r, err := c.Submit(ctx, req)
	if unknown, ok := errors.AsType[*rpc.UnknownOutcome](err); ok { // its id settles it, as the protocol says (P10)
		t.id, t.since = unknown.ID, unknown.Since
		ctx, cancel := context.WithTimeout(context.Background(), patience)
		defer cancel()
		if r, err = c.Abort(ctx, &pb.AbortRequest{Id: t.id, Since: &t.since}); err != nil {
			err = &rpc.UnknownOutcome{ID: t.id, Since: t.since, Err: err}
		}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.open--
	if l.book(t, r, err); t.outcome != pb.Outcome_OUTCOME_UNSPECIFIED {
		t.ended = time.Now() // it is over for good; what is unknown may yet commit
	}
}

// request is a transfer between two participants, or appends and reads at one to three.
func (l *load) request(t *told, random *rand.Rand) *pb.SubmitRequest {
	hosts := slices.Clone(l.world.partHosts)
	random.Shuffle(len(hosts), func(i, j int) { hosts[i], hosts[j] = hosts[j], hosts[i] })
	t.participants = hosts[:1+random.IntN(len(hosts))]
	req := &pb.SubmitRequest{Id: proto.String(t.id), Wait: pb.Wait(random.IntN(2))}
	amount := 1 + random.IntN(30)
	for i, host := range t.participants {
		ops := fmt.Sprintf(`{"op":"add","key":%q,"delta":1}`, t.mark())
		if len(t.participants) > 1 && i < 2 {
			ops += fmt.Sprintf(`,{"op":"add","key":"acct/%d","delta":%d,"min":0}`, random.IntN(accounts), amount*(2*i-1))
		}
		key := fmt.Sprintf("list/%d/%d", t.n/epoch, random.IntN(lists))
		if random.IntN(3) > 0 {
			ops += fmt.Sprintf(`,{"op":"append","key":%q,"value":%d}`, key, t.n)
			t.appended = append(t.appended, cell{host, key})
		}
		req.Branches = append(req.Branches, cluster.Branch(host, ops+fmt.Sprintf(`,{"op":"get","key":%q}`, key)))
	}
	return req
}

// book notes what a client was told; the caller holds the lock.
func (l *load) book(t *told, r *pb.TransactionResponse, err error) {
	if err != nil {
		t.err = err
		t.refused = !errors.As(err, new(*rpc.UnknownOutcome)) && rpc.ReasonOf(err) != rpc.ReasonExpired
		return
	}
	t.id, t.outcome, t.reason = r.GetId(), r.GetOutcome(), r.GetReason()
	for _, b := range r.GetBranches() {
		var result struct {
			Results []struct {
				Key   string
				Value json.RawMessage
			}
		}
		if t.outcome != pb.Outcome_COMMIT {
			break
		}
		if err := json.Unmarshal(b.GetResult(), &result); err != nil {
			l.world.fail("%s: result of %s: %v", t.id, b.GetParticipant(), err)
		}
		for _, one := range result.Results {
			if strings.HasPrefix(one.Key, "list/") {
				l.noteRead(t, b.GetParticipant(), one.Key, one.Value)
			}
		}
	}
}
