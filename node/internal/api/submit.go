package api

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"uuid"

	"google.golang.org/grpc/metadata"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/internal/tracing"
	"github.com/concordat-tx/concordat/node/internal/coordinator"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Submit runs a transaction at the leader. It generates a missing id before forwarding, so that its own retries
// attach to the first try. A client that sent no id cannot retry safely: if the outcome is unknown, it gets the
// id in an error whose status clients do not retry automatically.
func (s *Server) Submit(ctx context.Context, req *pb.SubmitRequest) (*pb.TransactionResponse, error) {
	if err := cmp.Or(checkRun(req), s.checkSubmit(req)); err != nil {
		return nil, err
	}

	// An earlier call may have used a chosen id, so this since value must not count as proof that the id is new.
	if req.GetChosenId() && req.Since != nil {
		req.Since = new(fsm.SinceOfCall(req.GetSince()))
	}

	hasID := req.Id != nil
	if !hasID {
		// The client must learn the generated id even if the outcome stays unknown, so answer before it gives up.
		var cancel context.CancelFunc
		ctx, cancel = rpc.BeforeDeadline(ctx)
		defer cancel()
		req.Id = new(access.CallerOf(ctx).IDPrefix() + uuid.NewV7().String())
		req.Since = cmp.Or(req.Since, new(s.Since()))
	}

	// A client that sends the cluster id knows the other nodes and can retry there.
	knowsPeers := len(metadata.ValueFromIncomingContext(ctx, rpc.ClusterKey)) > 0
	ctx, span := tracing.Start(tracing.Incoming(ctx), "submit", req.GetId())
	resp, err := retryAtLeader(tracing.Outgoing(ctx), s, hasID && knowsPeers, pb.Coordinator_Submit_FullMethodName, req,
		func(l *coordinator.Leadership) (*pb.TransactionResponse, error) {
			noteEnd(ctx, l, req.GetId(), req.GetRun())
			a, err := l.Transactions.Submit(ctx, req)
			return s.outcomeResponse(ctx, l, a, err)
		})
	if span.Recording() && err == nil {
		span.Set("outcome", resp.GetOutcome().String())
	}
	span.End(err)

	if err == nil || rpc.FromError(err).Definite() {
		return resp, err
	}

	// The transaction may still commit. The error names its id, with which the client can ask.
	if !hasID {
		if ctx.Err() != nil {
			err = errors.New("no answer came before the call's deadline")
		}
		return nil, &rpc.UnknownOutcome{ID: req.GetId(), Since: req.GetSince(), Err: err}
	}
	e := *rpc.FromError(err)
	e.Txn = req.GetId()
	return nil, &e
}

// checkSubmit returns an error for the first invalid field.
func (s *Server) checkSubmit(req *pb.SubmitRequest) error {
	if req.Id != nil {
		if err := fsm.CheckID("id", req.GetId()); err != nil {
			return err
		}
	}
	if _, ok := pb.Wait_name[int32(req.GetWait())]; !ok {
		return rpc.FieldErrorf("wait", "DECIDED or COMPLETED", "%d", req.GetWait())
	}
	if t, d := req.GetTimeout(), req.GetTimeout().AsDuration(); t != nil && (!t.IsValid() || d < fsm.MinTimeout || d > fsm.MaxTimeout) {
		return rpc.FieldErrorf("timeout", fmt.Sprintf("%s to %s", fsm.MinTimeout, fsm.MaxTimeout), "%s", d)
	}

	lim := s.Limits
	switch k, receipts := len(req.GetBranches()), len(req.GetReceipts())+len(req.GetOwnReceipts()); {
	case k+receipts == 0 || k > lim.Branches:
		return rpc.FieldErrorf("branches", fmt.Sprintf("1 to %d", lim.Branches), "%d", k)
	case k+receipts > lim.Branches:
		return rpc.FieldErrorf("receipts", fmt.Sprintf("at most %d, together with own_receipts and branches", lim.Branches), "%d", k+receipts)
	}

	seen := make(map[string]int, len(req.GetBranches()))
	total := 0
	for i, b := range req.GetBranches() {
		field := fmt.Sprintf("branches[%d].participant", i)
		if err := fsm.CheckParticipant(field, b.GetParticipant()); err != nil {
			return err
		}
		if j, twice := seen[b.GetParticipant()]; twice {
			return rpc.FieldErrorf(field, "each participant once", "%q again, as in branches[%d]", b.GetParticipant(), j)
		}
		seen[b.GetParticipant()] = i
		if k := len(b.GetPayload()); k > fsm.MaxPayloadBytes {
			return rpc.FieldErrorf(fmt.Sprintf("branches[%d].payload", i), fmt.Sprintf("at most %d bytes", fsm.MaxPayloadBytes), "%d bytes", k)
		}
		total += len(b.GetPayload())
	}
	if total > fsm.MaxTransactionBytes {
		return rpc.FieldErrorf("branches", fmt.Sprintf("payloads of at most %d bytes together", fsm.MaxTransactionBytes), "%d bytes", total)
	}
	return nil
}

// checkRun checks the fields that a Submit of an interactive transaction needs. The leader checks its receipts.
func checkRun(req *pb.SubmitRequest) error {
	switch {
	case req.GetRun() == "" && len(req.GetReceipts())+len(req.GetOwnReceipts()) == 0:
		return nil
	case req.Id == nil:
		return rpc.FieldErrorf("id", "the id that the run has used", "nothing")
	case req.Since == nil:
		return rpc.FieldErrorf("since", "the index of a response from before the run began", "nothing")
	}
	return receipt.CheckRun("run", req.GetRun())
}

// Release gives up a run of an interactive transaction (A3).
func (s *Server) Release(ctx context.Context, req *pb.ReleaseRequest) (*pb.ReleaseResponse, error) {
	if err := cmp.Or(fsm.CheckID("id", req.GetId()), receipt.CheckRun("run", req.GetRun())); err != nil {
		return nil, err
	}
	ctx, span := tracing.Start(tracing.Incoming(ctx), "release", req.GetId())
	resp, err := atLeader(tracing.Outgoing(ctx), s, pb.Coordinator_Release_FullMethodName, req, func(l *coordinator.Leadership) (*pb.ReleaseResponse, error) {
		noteEnd(ctx, l, req.GetId(), req.GetRun())
		outcome, err := l.Runs.Release(ctx, req)
		resp := &pb.ReleaseResponse{Outcome: outcome}
		if ending := l.Deadlocks.EndingOf(receipt.RunKey(req.GetId() + ":" + req.GetRun())); ending != nil {
			resp.Failure = new(ending.Failure)
			if access.CallerOf(ctx).SeesParticipant(ending.Participant) {
				resp.Participant = new(ending.Participant)
			}
		}
		return resp, err
	})
	span.End(err)
	return resp, err
}
