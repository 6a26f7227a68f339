package client

import (
	"context"
	"encoding/hex"
	"fmt"

	"github.com/google/uuid"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/tracing"
)

// SubmitOption configures one SubmitProto.
type SubmitOption func(*submission)

// WithOverloadRetry sets whether OVERLOADED is retried until the deadline (the default) or returned immediately.
func WithOverloadRetry(on bool) SubmitOption {
	return func(s *submission) { s.overloadRetry = on }
}

// NewID returns a random, time-ordered transaction id of 32 hexadecimal digits.
func NewID() (string, error) {
	id, err := uuid.NewV7()
	if err != nil {
		return "", rpc.Errorf(rpc.ReasonInternal, "cannot generate a transaction id: %w", err)
	}
	return hex.EncodeToString(id[:]), nil
}

// newID returns a new id with the prefix that the client's grant requires.
func (c *Client) newID(ctx context.Context) (string, error) {
	if err := c.identify(ctx); err != nil {
		return "", err
	}
	prefix, _ := c.idPrefix.Load().(string)
	id, err := NewID()
	return prefix + id, err
}

// SubmitProto is Submit with the messages of the gRPC API, for tools that need every field. It returns one of three things:
//
//   - a response with outcome COMMIT or ABORT, and a nil error. With wait COMPLETED, a
//     response that arrives at the deadline may still have Pending participants.
//   - an *rpc.Error: this call did not begin the transaction. EXPIRED means
//     that an earlier call with the same id and since may have begun the transaction.
//   - an *rpc.UnknownOutcome: the transaction may have begun, and ctx expired or a node
//     rejected a retry before the outcome was known.
//
// If req has no id or since, Submit generates them and sends the same values on every try (P10). It does not
// modify req. The deadline of ctx (by default rpc.DefaultDeadline) limits only the caller's wait. The transaction
// continues without the caller, and req.Timeout limits its prepare phase.
func (c *Client) SubmitProto(ctx context.Context, req *pb.SubmitRequest, opts ...SubmitOption) (*pb.TransactionResponse, error) {
	ctx, cancel := withDefaultDeadline(ctx)
	defer cancel()
	s := &submission{client: c, overloadRetry: true, ownSince: req.Since == nil, req: &pb.SubmitRequest{
		Id: req.Id, Since: req.Since, Branches: req.GetBranches(), Wait: req.GetWait(), Timeout: req.GetTimeout(),
		Receipts: req.GetReceipts(),
	}}
	for _, opt := range opts {
		opt(s)
	}
	if err := s.init(ctx); err != nil {
		return nil, err
	}
	resp, sent, e := s.retry(tracing.Outgoing(ctx))
	switch {
	case e == nil:
		return resp, nil
	case sent:
		return nil, &rpc.UnknownOutcome{ID: s.req.GetId(), Since: s.req.GetSince(), Err: e}
	}
	return nil, e
}

// submission is the state of one Submit.
type submission struct {
	client        *Client
	overloadRetry bool
	req           *pb.SubmitRequest // a shallow copy
	// ownSince is true if the client chose since. It may then replace it while no try can have had an effect.
	ownSince bool
}

// init validates the request and fills in its id and since.
func (s *submission) init(ctx context.Context) error {
	if s.req.Id == nil {
		id, err := s.client.newID(ctx)
		if err != nil {
			return err
		}
		s.req.Id = &id
	}
	if err := fsm.CheckID("id", s.req.GetId()); err != nil {
		return rpc.FromError(err)
	}
	if size := proto.Size(s.req); size > rpc.MaxRequestBytes {
		return rpc.FieldErrorf("branches", fmt.Sprintf("at most %d bytes of request", rpc.MaxRequestBytes), "%d", size)
	}
	if err := s.client.identify(ctx); err != nil {
		return err
	}
	if s.ownSince {
		s.req.Since = proto.Uint64(s.client.Index())
	}
	return nil
}

// retry sends the request until it succeeds, fails with a non-retryable error, or ctx is done. sent reports
// whether any try may have begun the transaction.
func (s *submission) retry(ctx context.Context) (resp *pb.TransactionResponse, sent bool, e *rpc.Error) {
	r := retrier{nodes: len(s.client.router.known())}
	for {
		var redirected bool
		if resp, e, redirected = s.try(ctx); e == nil {
			return resp, true, nil
		}
		sent = sent || !e.Definite()
		if e.Reason == rpc.ReasonExpired && !sent && s.refreshSince(ctx) {
			continue
		}
		if e.Reason == rpc.ReasonOverloaded && !sent && !s.overloadRetry {
			return nil, false, e
		}
		if final := r.next(ctx, e, redirected); final != nil {
			return nil, sent, final
		}
	}
}

func (s *submission) try(ctx context.Context) (*pb.TransactionResponse, *rpc.Error, bool) {
	var resp *pb.TransactionResponse
	e, redirected := s.client.tryNext(ctx, func(ctx context.Context, conn *rpc.Conn) (err error) {
		resp, err = pb.NewCoordinatorClient(conn).Submit(ctx, s.req)
		if err == nil && resp.GetOutcome() == pb.Outcome_OUTCOME_UNSPECIFIED {
			return rpc.Errorf(rpc.ReasonOutcomeUnknown, "%s answered before the decision", conn.Target())
		}
		return err
	})
	if e != nil {
		return nil, e, redirected
	}
	s.client.observeIndex(resp.GetIndex())
	s.client.router.setLeader(resp.GetNode())
	return resp, nil, false
}

// refreshSince replaces an expired since that the client chose, and reports whether it found a newer one. It
// queries all nodes because a lagging node may return an old index again.
func (s *submission) refreshSince(ctx context.Context) bool {
	if !s.ownSince {
		return false
	}
	s.client.StatusAll(ctx)
	if index := s.client.Index(); index > s.req.GetSince() {
		s.req.Since = proto.Uint64(index)
		return true
	}
	return false
}
