package api

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/interactive"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// releaseTimeout is how long a node waits for a participant to release a branch.
const releaseTimeout = time.Second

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

// Release rolls back the open branches that the receipts name. It needs no leader, because it logs nothing.
func (s *Server) Release(ctx context.Context, req *pb.ReleaseRequest) (*pb.ReleaseResponse, error) {
	if err := fsm.CheckID("id", req.GetId()); err != nil {
		return nil, err
	}
	if err := interactive.CheckRun(req.GetRun()); err != nil {
		return nil, err
	}
	if len(req.GetReceipts()) == 0 {
		return nil, rpc.FieldErrorf("receipts", "at least one", "none")
	}
	report, err := interactive.ParseReport("receipts", req.GetReceipts())
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, releaseTimeout)
	defer cancel()
	pending := make([]string, len(report.Receipts))
	var calls sync.WaitGroup
	for i, r := range report.Receipts {
		calls.Go(func() {
			if err := s.release(ctx, req, r); err != nil {
				s.Log.Debug("branch not released; it ends at its idle timeout", "txn", req.GetId(), "participant", r.Participant, "error", err)
				pending[i] = r.Participant
			}
		})
	}
	calls.Wait()
	return &pb.ReleaseResponse{Pending: slices.DeleteFunc(pending, func(name string) bool { return name == "" })}, nil
}

// release calls the owner of one open branch. It calls only registered endpoints (P18).
func (s *Server) release(ctx context.Context, req *pb.ReleaseRequest, r interactive.Receipt) error {
	var endpoints []string
	s.Replica.View(func(m *fsm.Machine) {
		if p := m.Participant(r.Participant); p != nil {
			endpoints = p.Endpoints
		}
	})
	i := slices.IndexFunc(endpoints, func(e string) bool { return interactive.OwnerOf(e) == r.Owner })
	if i < 0 {
		return fmt.Errorf("owner %s is not a registered endpoint", r.Owner)
	}
	conn, err := s.peers.Ready(ctx, endpoints[i])
	if err == nil {
		_, err = pb.NewParticipantClient(conn).Release(ctx, &pb.ReleaseBranchRequest{Participant: r.Participant, Id: req.GetId(), Run: req.GetRun()})
	}
	return err
}
