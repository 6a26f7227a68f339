package server

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/participant/internal/branchref"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Describe returns the participant's identity and state. It checks no fence, because a node calls it before the
// participant is registered.
func (s *Server) Describe(ctx context.Context, req *pb.DescribeRequest) (*pb.DescribeResponse, error) {
	var databaseProblem string // only for the leader, because it can name hosts and users
	if IsProbe(ctx, req) {
		databaseProblem = s.databaseProblem()
		s.offer.Store(new(req.GetNodes()))
		s.setStandby(req.GetStandby())
		if req.GetBusy() { // a standby must be ready to take over: its connections open, and the branches known
			s.activity.markBusy()
		}

		expectsBranch := req.GetBusy()
		if !req.GetStandby() {
			expectsBranch = s.activity.calledWithin(warmFor)
		}
		if expectsBranch {
			s.keepWarm()
		}
	}
	b := s.fence.binding.Load()
	prepared, oldest := s.oldest()
	return &pb.DescribeResponse{
		Database: s.fence.epoch.db != nil, DatabaseUnreachable: s.reach.unreachable(), CannotConnect: s.loginProblem() != nil,
		Name: s.cfg.Name, Kind: s.fence.identity.Kind, Incarnation: s.fence.identity.Incarnation,
		ClusterId: b.ClusterID, Generation: b.Generation, Term: b.Term, Floor: rpc.AttemptProto(*s.fence.floor.Load()),
		Prepared: uint32(prepared), OldestPreparedSeconds: oldest.Seconds(), Alerts: s.alerts.list(), Orphans: s.apps.orphans(time.Now()),
		DatabaseProblem: databaseProblem,
	}, nil
}

// IsProbe reports whether req, which may be nil, is a leader's probe rather than a user's request.
func IsProbe(ctx context.Context, req *pb.DescribeRequest) bool {
	caller := access.CallerOf(ctx)
	return len(req.GetNodes()) > 0 && (caller.Role == auth.Node || caller.Anonymous())
}

// ListPrepared returns one page of the prepared branches. It does not call the resource manager, so a branch that
// another process has just prepared or settled may be missing or still listed for a few seconds.
func (s *Server) ListPrepared(_ context.Context, req *pb.ListPreparedRequest) (*pb.ListPreparedResponse, error) {
	if req.GetParticipant() != s.cfg.Name {
		return nil, rpc.Errorf(rpc.ReasonWrongParticipant, "the request is for participant %.64q, this is %q", req.GetParticipant(), s.cfg.Name)
	}

	page, more := firstPage(s.preparedBranches(req), rpc.MaxPreparedPage)
	return &pb.ListPreparedResponse{Branches: page, More: more}, nil
}

// preparedBranches returns the branches of both kinds that req selects, sorted by transaction id.
func (s *Server) preparedBranches(req *pb.ListPreparedRequest) []*pb.PreparedBranch {
	var list []*pb.PreparedBranch
	for _, b := range s.doubt.list(req.GetId(), req.GetAfter()) {
		list = append(list, &pb.PreparedBranch{Branch: branchref.ToProto(b.ref, s.cfg.Name), AgeSeconds: time.Since(b.since).Seconds()})
	}
	for _, b := range s.apps.list() {
		matchesID := req.GetId() == "" || b.ID == req.GetId()
		if matchesID && b.ID > req.GetAfter() {
			list = append(list, &pb.PreparedBranch{
				Branch: &pb.BranchRef{Id: b.ID, Participant: s.cfg.Name}, Application: b.Name, AgeSeconds: time.Since(b.since).Seconds(), NeedsOperator: b.needsOperator,
			})
		}
	}
	slices.SortFunc(list, func(a, b *pb.PreparedBranch) int {
		return cmp.Or(cmp.Compare(a.Branch.Id, b.Branch.Id), cmp.Compare(a.Application, b.Application))
	})
	return list
}

// firstPage returns at most size branches of a sorted list. The next page starts after the last id of this one, so a
// page must not end within a transaction. One that exceeds a whole page is truncated.
func firstPage(list []*pb.PreparedBranch, size int) (page []*pb.PreparedBranch, more bool) {
	if len(list) <= size {
		return list, false
	}

	overflowing := list[size].Branch.Id
	start := slices.IndexFunc(list, func(b *pb.PreparedBranch) bool { return b.Branch.Id == overflowing })
	if start > 0 {
		return list[:start], true
	}
	return list[:size], list[len(list)-1].Branch.Id != overflowing
}

// oldest returns the number of prepared branches of both kinds, and the age of the oldest.
func (s *Server) oldest() (n int, age time.Duration) {
	for b := range s.doubt.all {
		n++
		age = max(age, time.Since(b.since))
	}
	for _, b := range s.apps.list() {
		n++
		age = max(age, time.Since(b.since))
	}
	return n, age
}
