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
)

// SubmitOption changes one Submit.
type SubmitOption func(*submission)

// WithOverloadRetry says whether an OVERLOADED refusal is tried again until
// the deadline (the default) or returned at once.
func WithOverloadRetry(on bool) SubmitOption {
	return func(s *submission) { s.overloadRetry = on }
}

// NewID makes a transaction id: a random one, ordered by time, of 32 bytes.
func NewID() (string, error) {
	id, err := uuid.NewV7()
	if err != nil {
		return "", rpc.Errorf(rpc.ReasonInternal, "the system gives no random numbers: %w", err)
	}
	return hex.EncodeToString(id[:]), nil
}

// Submit runs a whole transaction and returns one of three things:
//
//   - an answer: COMMIT or ABORT, both with a nil error. With wait COMPLETED, an
//     answer that comes at the deadline may still have Pending participants.
//   - an *Error: a definite refusal; this call has begun nothing. EXPIRED means
//     that an earlier call with the same id and since may have begun the transaction.
//   - an *UnknownOutcome: it may have begun, and ctx ended (or a node refused
//     the repetition) before the outcome was learned.
//
// An id or since that is not set is made here, before anything is sent; every
// try repeats both (P10). req is not changed. Without a deadline
// on ctx, DefaultDeadline holds: how long the caller waits, not the budget of
// the transaction, which is req.Timeout and goes on without the caller.
func (c *Client) Submit(ctx context.Context, req *pb.SubmitRequest, opts ...SubmitOption) (*pb.TransactionResponse, error) {
	ctx, cancel := bounded(ctx)
	defer cancel()
	s := &submission{client: c, overloadRetry: true, ownSince: req.Since == nil, req: &pb.SubmitRequest{
		Id: req.Id, Since: req.Since, Branches: req.GetBranches(), Wait: req.GetWait(), Timeout: req.GetTimeout(),
	}}
	for _, opt := range opts {
		opt(s)
	}
	if err := s.prepare(ctx); err != nil {
		return nil, err
	}
	return s.run(ctx)
}

// submission is one Submit on its way.
type submission struct {
	client        *Client
	overloadRetry bool
	req           *pb.SubmitRequest // a shallow copy
	// ownSince: the since was made here, so it may be replaced while nothing was sent.
	ownSince bool
}

// prepare checks the request and gives it an id and a since.
func (s *submission) prepare(ctx context.Context) error {
	if s.req.Id == nil {
		id, err := NewID()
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

// run brings the transaction to an answer. See Submit for its errors.
func (s *submission) run(ctx context.Context) (*pb.TransactionResponse, error) {
	resp, sent, e := s.repeat(ctx)
	switch {
	case e == nil:
		return resp, nil
	case sent:
		return nil, &rpc.UnknownOutcome{ID: s.req.GetId(), Since: s.req.GetSince(), Err: e}
	}
	return nil, e
}

// repeat sends the request again and again until it is answered, refused
// for good, or ctx ends. sent: some try may have begun.
func (s *submission) repeat(ctx context.Context) (resp *pb.TransactionResponse, sent bool, e *rpc.Error) {
	r := retries{nodes: len(s.client.route.known())}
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
		if told := r.next(ctx, e, redirected); told != nil {
			return nil, sent, told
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
	s.client.sawIndex(resp.GetIndex())
	s.client.route.ranBy(resp.GetNode())
	return resp, nil, false
}

// refreshSince replaces a since of ours that turned out too old. Every node is
// asked, because a lagging one may hand out an old index again.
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
