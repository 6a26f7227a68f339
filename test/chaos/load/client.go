package load

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/kvop"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/history"
	"github.com/concordat-tx/concordat/test/support/seed"
)

// budget is the timeout of a transaction. It is below the 5 s in which a chaos run expects quiescence, so that
// transactions in flight at the end of the last fault are decided in time.
const budget = 3 * time.Second

// Client calls the cluster and records each call and response in a journal.
type Client struct {
	name    string
	rpc     *client.Client
	journal *os.File
	ids     atomic.Int64
}

// NewClient returns a client and creates its journal. name prefixes its transaction ids and must be unique.
func NewClient(ctx context.Context, name string, nodes []string, journal string) (c *Client, err error) {
	c = &Client{name: name}
	if c.journal, err = os.OpenFile(journal, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600); err != nil {
		return nil, err
	}
	if c.rpc, err = client.New(nodes); err != nil {
		return nil, err
	}
	return c, localcluster.Poll(ctx, func() bool {
		_, _ = c.rpc.Status(ctx, "")
		return c.rpc.Index() > 0 // every call needs an index for Since
	})
}

// Close closes the connections and the journal.
func (c *Client) Close() error { return errors.Join(c.rpc.Close(), c.journal.Close()) }

func (c *Client) newCall(kind Kind, ops []Op) Call {
	return Call{ID: fmt.Sprintf("%s-%d", c.name, c.ids.Add(1)), Kind: kind, At: Now(), Ops: ops, Since: c.rpc.Index()}
}

// Transact submits one transaction and records the response.
func (c *Client) Transact(ctx context.Context, kind Kind, ops []Op) Response {
	return c.send(ctx, c.newCall(kind, ops))
}

func (c *Client) send(ctx context.Context, call Call) Response {
	c.write(line{Call: &call})
	a := c.submit(ctx, call)
	c.write(line{Response: &a})
	return a
}

func (c *Client) submit(ctx context.Context, call Call) Response {
	req := &pb.SubmitRequest{Id: &call.ID, Since: &call.Since, Timeout: durationpb.New(budget)}
	var names []string // in the order of their first operation
	ops := map[string][]kvop.Op{}
	for _, op := range call.Ops {
		if ops[op.Participant] == nil {
			names = append(names, op.Participant)
		}
		ops[op.Participant] = append(ops[op.Participant], op.kvop())
	}
	for _, name := range names {
		req.Branches = append(req.Branches, &pb.Branch{Participant: name, Payload: kvop.Encode(ops[name])})
	}
	if seed.Rand.IntN(4) == 0 {
		req.Wait = pb.Wait_COMPLETED
	}
	resp, err := c.rpc.Submit(ctx, req)
	return newResponse(call, resp, err)
}

// newResponse classifies the result of a call.
func newResponse(call Call, resp *pb.TransactionResponse, err error) Response {
	a := Response{ID: call.ID, At: Now()}
	var unknown *rpc.UnknownOutcome
	switch {
	case errors.As(err, &unknown):
		a.Outcome = Unknown
		a.Reason = err.Error()
	case err != nil:
		a.Outcome = Rejected
		a.Reason = err.Error()
	case resp.GetOutcome() == pb.Outcome_COMMIT:
		a.Outcome = Commit
		if a.Reads, err = readsOf(call, resp); err != nil {
			a.Reason = err.Error()
		}
	default:
		a.Outcome = Abort
		a.Reason = fmt.Sprintf("%s %s %s", resp.GetReason().GetCode(), resp.GetReason().GetParticipant(), resp.GetReason().GetMessage())
	}
	return a
}

func (op Op) kvop() kvop.Op {
	switch op.Do {
	case "append":
		return kvop.Op{Kind: kvop.Append, Key: op.Key, Values: []kvop.Value{kvop.Number(op.Value)}}
	case "add":
		return kvop.Op{Kind: kvop.Add, Key: op.Key, Delta: op.Value, Min: new(int64)}
	case "put":
		return kvop.Op{Kind: kvop.Put, Key: op.Key, Value: kvop.Number(op.Value)}
	}
	return kvop.Op{Kind: kvop.Get, Key: op.Key}
}

// readsOf returns the results of the call's gets in order, or nil if the cluster no longer has them.
func readsOf(call Call, resp *pb.TransactionResponse) ([][]int64, error) {
	found := map[string][]kvop.Result{}
	for _, b := range resp.GetBranches() {
		if b.GetResultUnavailable() {
			return nil, nil
		}
		results, err := kvop.ParseResults(b.GetResult())
		if err != nil {
			return nil, fmt.Errorf("result of %s: %w", b.GetParticipant(), err)
		}
		found[b.GetParticipant()] = results
	}
	reads := [][]int64{}
	for _, op := range call.Ops {
		if op.Do != "get" {
			continue
		}
		results := found[op.Participant]
		if len(results) == 0 || results[0].Key != op.Key {
			return nil, fmt.Errorf("%s returned no result for %s", op.Participant, op.Key)
		}
		reads = append(reads, numbers(results[0].Value))
		found[op.Participant] = results[1:]
	}
	return reads, nil
}

// numbers converts a value to a list. A missing value is an empty list.
func numbers(v kvop.Value) []int64 {
	list := []int64{}
	if n, ok := v.Number(); ok {
		return append(list, n)
	}
	elements, _ := v.Elements()
	for _, e := range elements {
		n, _ := e.Number() // the load writes only numbers
		list = append(list, n)
	}
	return list
}

// maxValueBytes is larger than any list of the load.
const maxValueBytes = 1 << 20

// Read reads keys of one participant outside a transaction and records the response.
func (c *Client) Read(ctx context.Context, kind Kind, participant string, keys ...string) Response {
	call := c.newCall(kind, nil)
	for _, key := range keys {
		call.Ops = append(call.Ops, Op{Participant: participant, Do: "get", Key: key})
	}
	c.write(line{Call: &call})
	items, err := c.rpc.ReadKV(ctx, participant, keys...)
	a := Response{ID: call.ID, At: Now(), Outcome: Commit, Reads: [][]int64{}}
	for _, item := range items {
		var v kvop.Value
		if item.GetExists() {
			if v, err = kvop.ParseValue(item.GetValueJson(), maxValueBytes); err != nil {
				break
			}
		}
		a.Reads = append(a.Reads, numbers(v))
	}
	if err != nil {
		a.Outcome = Rejected
		a.Reason = err.Error()
		a.Reads = nil
	}
	c.write(line{Response: &a})
	return a
}

// watch polls and records the state of a transaction until it has finished or ctx is done.
func (c *Client) watch(ctx context.Context, id string) {
	for ctx.Err() == nil {
		s := State{ID: id, Call: Now()}
		resp, err := c.rpc.Get(ctx, &pb.GetRequest{Id: id})
		s.Return = Now()
		switch {
		case err == nil:
			s.State = resp.GetState().String()
		case rpc.ReasonOf(err) == rpc.ReasonNotFound:
			s.State = string(history.StateNotFound)
		default:
			return // other errors reveal nothing about the state
		}
		c.write(line{State: &s})
		if resp.GetState() == pb.State_STATE_COMMITTED || resp.GetState() == pb.State_STATE_ABORTED {
			return
		}
		time.Sleep(5 * time.Millisecond)
	}
}

// resolveTimeout bounds one try of Resolve.
const resolveTimeout = 10 * time.Second

// Resolve determines an unknown outcome. It alternates between resubmitting and aborting the id until it gets a
// definite response or ctx is done.
func (c *Client) Resolve(ctx context.Context, call Call) {
	for try := seed.Rand.IntN(2); ; try++ {
		a := c.tryResolve(ctx, call, try%2 == 0)
		if a.Outcome != Unknown || ctx.Err() != nil {
			c.write(line{Response: &a})
			return
		}
	}
}

func (c *Client) tryResolve(ctx context.Context, call Call, resubmit bool) Response {
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	var a Response
	if resubmit {
		a = c.submit(ctx, call)
	} else {
		resp, err := c.rpc.Abort(ctx, &pb.AbortRequest{Id: call.ID, Since: &call.Since})
		a = newResponse(call, resp, err)
		a.Reads = nil // Abort returns only the decision
	}
	if a.Outcome == Rejected { // the original call may still have begun the transaction
		a.Outcome = Unknown
	}
	return a
}
