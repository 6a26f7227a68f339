package client

import (
	"context"
	"encoding/hex"
	"fmt"
	"uuid"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/tracing"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Submit runs a transaction. It returns one of three things:
//
//   - a response with outcome COMMIT or ABORT, and a nil error. With wait COMPLETED, a
//     response that arrives at the deadline may still have Pending participants.
//   - an *rpc.Error: this call did not begin the transaction. EXPIRED means
//     that an earlier call with the same id and since may have begun the transaction.
//   - an *rpc.UnknownOutcome: the transaction may have begun, and ctx expired or a node
//     rejected a retry before the outcome was known. Or the id may have committed in a lost history.
//
// If req has no id or since, Submit generates them and sends the same values on every try (P10). It does not
// modify req. The deadline of ctx (by default rpc.DefaultDeadline) limits only the caller's wait. The transaction
// continues without the caller, and req.Timeout limits its prepare phase.
func (c *Client) Submit(ctx context.Context, req *pb.SubmitRequest) (*pb.TransactionResponse, error) {
	ctx, cancel := withDefaultDeadline(ctx)
	defer cancel()
	sent, err := c.completeRequest(ctx, req)
	if err != nil {
		return nil, err
	}
	var resp *pb.TransactionResponse
	call := func(ctx context.Context, conn *rpc.Conn) (err error) {
		resp, err = pb.NewCoordinatorClient(conn).Submit(ctx, sent)
		if err == nil && resp.GetOutcome() == pb.Outcome_OUTCOME_UNSPECIFIED {
			return rpc.Errorf(rpc.ReasonOutcomeUnknown, "%s answered before the decision", conn.Target())
		}
		return err
	}
	ctx = tracing.Outgoing(ctx)
	r := retrier{nodes: len(c.Nodes())}
	index := c.Index()
	mayHaveBegun := false
	newID := req.Id == nil // the client generates the id, so no earlier call has submitted it
	if req.Since == nil {
		sent.Since = since(index, newID)
	}
	for {
		e, redirected := c.tryNext(ctx, untilNewLeader, call)
		if e == nil {
			c.observeIndex(resp.GetIndex())
			c.router.setLeader(resp.GetNode())
			return resp, nil
		}
		mayHaveBegun = mayHaveBegun || !e.Definite()
		// The client may refresh a since value that it generated, as long as no try can have taken effect (P10).
		if e.Reason == rpc.ReasonExpired && !mayHaveBegun && req.Since == nil {
			c.statusOf(ctx, c.Nodes()) // all of them, because a lagging node may return an old index again
			if newer := c.Index(); newer > index {
				index = newer
				sent.Since = since(index, newID)
				continue
			}
		}
		if final := r.next(ctx, e, redirected); final != nil && mayHaveBegun {
			return nil, &rpc.UnknownOutcome{ID: sent.GetId(), Since: sent.GetSince(), Err: final}
		} else if final != nil {
			return nil, final
		}
	}
}

// since generates the since value for a request that has none. index must come from a response received before the
// request's first try.
func since(index uint64, newID bool) *uint64 {
	if newID {
		return &index
	}
	return new(fsm.SinceOfCall(index))
}

// completeRequest validates a request and returns a shallow copy that has an id.
func (c *Client) completeRequest(ctx context.Context, in *pb.SubmitRequest) (*pb.SubmitRequest, error) {
	req := &pb.SubmitRequest{
		Id: in.Id, Since: in.Since, Branches: in.Branches, Wait: in.Wait, Timeout: in.Timeout, Name: in.Name,
		Run: in.Run, Receipts: in.Receipts, OwnReceipts: in.OwnReceipts, ChosenId: in.ChosenId, Held: in.Held, Report: in.Report,
	}
	if req.GetRun() != "" && req.Since == nil { // a later since could let a refused run begin (A6)
		return nil, rpc.FieldErrorf("since", "the index of a response from before the run began", "nothing")
	}
	if req.Id == nil {
		if err := c.identify(ctx); err != nil { // also learns the prefix
			return nil, err
		}
		prefix, _ := c.idPrefix.Load().(string)
		id := uuid.NewV7() // ordered by time
		req.Id = new(prefix + hex.EncodeToString(id[:]))
	}
	if err := fsm.CheckID("id", req.GetId()); err != nil {
		return nil, rpc.FromError(err)
	}
	if size := proto.Size(req); size > rpc.MaxRequestBytes {
		return nil, rpc.FieldErrorf("branches", fmt.Sprintf("at most %d bytes of request", rpc.MaxRequestBytes), "%d", size)
	}
	return req, c.identify(ctx)
}
