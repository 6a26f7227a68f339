package api

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/coordinator"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/interactive"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// convertReceipts replaces the receipts of req with one branch per participant. From then on, the transaction is
// forwarded, logged and decided like any other.
func convertReceipts(req *pb.SubmitRequest) error {
	if len(req.GetReceipts()) == 0 {
		return nil
	}
	report, err := interactive.ParseReport("receipts", req.GetReceipts())
	switch {
	case err != nil:
		return err
	case req.Id == nil:
		return rpc.FieldErrorf("id", "with receipts, the id in the header "+interactive.TransactionHeader, "none")
	case report.Failure != 0:
		return rpc.FieldErrorf("receipts", "receipts of a run that has not failed", "%q; release the run instead", report.Failure)
	case len(report.Receipts)+len(req.GetBranches()) == 0:
		return rpc.FieldErrorf("receipts", "at least one that names a participant", "only \"none\"; there is nothing to commit")
	}
	for _, r := range report.Receipts {
		if i := slices.IndexFunc(req.Branches, func(b *pb.Branch) bool { return b.GetParticipant() == r.Participant }); i >= 0 {
			return rpc.FieldErrorf(fmt.Sprintf("branches[%d].participant", i), "a participant without receipts", "%q", r.Participant)
		}
		req.Branches = append(req.Branches, &pb.Branch{Participant: r.Participant, Payload: r.Payload()})
	}
	req.Receipts = nil
	return nil
}

// Release rolls back the open branches that the receipts name.
func (s *Server) Release(ctx context.Context, req *pb.ReleaseRequest) (*pb.ReleaseResponse, error) {
	if err := cmp.Or(fsm.CheckID("id", req.GetId()), interactive.CheckRun(req.GetRun())); err != nil {
		return nil, err
	}
	if len(req.GetReceipts()) == 0 {
		return nil, rpc.FieldErrorf("receipts", "at least one", "none")
	}
	report, err := interactive.ParseReport("receipts", req.GetReceipts())
	if err != nil {
		return nil, err
	}
	return atLeader(ctx, s, pb.Coordinator_Release_FullMethodName, req, func(l *coordinator.Leadership) (*pb.ReleaseResponse, error) {
		return &pb.ReleaseResponse{Pending: l.Release(ctx, req.GetId(), req.GetRun(), report.Receipts)}, nil
	})
}
