package load

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/kvop"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Client calls the cluster and records each call and response in a journal.
type Client struct {
	name    string
	rpc     *client.Client
	journal *Journal
	budget  time.Duration
	ids     atomic.Int64
}

// NewClient returns a client. name prefixes its transaction ids and must be unique; budget is the timeout of its
// transactions.
func NewClient(ctx context.Context, name string, nodes []string, journal *Journal, budget time.Duration) (*Client, error) {
	c, err := client.New(nodes)
	if err != nil {
		return nil, err
	}
	for c.Index() == 0 { // every call needs an index for Since
		if _, err := c.Status(ctx, ""); err != nil && ctx.Err() != nil {
			return nil, errors.Join(err, c.Close())
		}
	}
	return &Client{name: name, rpc: c, journal: journal, budget: budget}, nil
}

// Close closes the connections, not the journal.
func (c *Client) Close() error { return c.rpc.Close() }

func (c *Client) newID() string { return fmt.Sprintf("%s-%d", c.name, c.ids.Add(1)) }

// Transact submits one transaction and records the response.
func (c *Client) Transact(ctx context.Context, kind Kind, ops []Op) (Call, Response) {
	call := Call{ID: c.newID(), Kind: kind, Ops: ops, Since: c.rpc.Index()}
	return c.send(ctx, call)
}

func (c *Client) send(ctx context.Context, call Call) (Call, Response) {
	call.At = Now()
	c.journal.write(line{Call: &call})
	a := c.submit(ctx, call)
	c.journal.write(line{Response: &a})
	return call, a
}

func (c *Client) submit(ctx context.Context, call Call) Response {
	req := request(call)
	req.Timeout = durationpb.New(c.budget)
	if rand.IntN(4) == 0 {
		req.Wait = pb.Wait_COMPLETED
	}
	resp, err := c.rpc.SubmitProto(ctx, req)
	return newResponse(call, resp, err)
}

// newResponse classifies the result of a call.
func newResponse(call Call, resp *pb.TransactionResponse, err error) Response {
	a := Response{ID: call.ID, At: Now()}
	var unknown *rpc.UnknownOutcome
	switch {
	case errors.As(err, &unknown):
		a.Outcome, a.Reason = Unknown, err.Error()
	case err != nil:
		a.Outcome, a.Reason = Rejected, err.Error()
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

func request(call Call) *pb.SubmitRequest {
	req := &pb.SubmitRequest{Id: &call.ID, Since: proto.Uint64(call.Since)}
	for _, name := range participantsOf(call.Ops) {
		var ops []kvop.Op
		for _, op := range call.Ops {
			if op.Participant == name {
				ops = append(ops, op.kvop())
			}
		}
		req.Branches = append(req.Branches, &pb.Branch{Participant: name, Payload: kvop.Encode(ops)})
	}
	return req
}

// participantsOf returns the distinct participants of ops, in order.
func participantsOf(ops []Op) []string {
	var names []string
	for _, op := range ops {
		if !slices.Contains(names, op.Participant) {
			names = append(names, op.Participant)
		}
	}
	return names
}

func (op Op) kvop() kvop.Op {
	switch op.Do {
	case "append":
		return kvop.Op{Kind: kvop.Append, Key: op.Key, Values: []kvop.Value{kvop.Number(op.Value)}}
	case "add":
		floor := int64(0)
		return kvop.Op{Kind: kvop.Add, Key: op.Key, Delta: op.Value, Min: &floor}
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
	call := Call{ID: c.newID(), Kind: kind, At: Now()}
	for _, key := range keys {
		call.Ops = append(call.Ops, Op{Participant: participant, Do: "get", Key: key})
	}
	c.journal.write(line{Call: &call})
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
		a.Outcome, a.Reason, a.Reads = Rejected, err.Error(), nil
	}
	c.journal.write(line{Response: &a})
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
			s.State = notFound
		default:
			return // other errors reveal nothing about the state
		}
		c.journal.write(line{State: &s})
		if resp.GetState() == pb.State_STATE_COMMITTED || resp.GetState() == pb.State_STATE_ABORTED {
			return
		}
		time.Sleep(pollInterval)
	}
}

const (
	notFound     = "NOT_FOUND"
	pollInterval = 5 * time.Millisecond
)

// resolveTimeout bounds one try of Resolve.
const resolveTimeout = 10 * time.Second

// Resolve determines an unknown outcome. It alternates between resubmitting and aborting the id until it gets a
// definite response or ctx is done.
func (c *Client) Resolve(ctx context.Context, call Call) Response {
	for try := rand.IntN(2); ; try++ {
		a := c.tryResolve(ctx, call, try%2 == 0)
		if a.Outcome != Unknown || ctx.Err() != nil {
			c.journal.write(line{Response: &a})
			return a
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
		resp, err := c.rpc.Abort(ctx, &pb.AbortRequest{Id: call.ID, Since: proto.Uint64(call.Since)})
		a = newResponse(call, resp, err)
		a.Reads = nil // Abort returns only the decision
	}
	if a.Outcome == Rejected { // the original call may still have begun the transaction
		a.Outcome = Unknown
	}
	return a
}
