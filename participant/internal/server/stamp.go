package server

import (
	"context"
	"regexp"
	"slices"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// This file is the agent's part in a restore point (docs/design/pause.md).

var stampForm = regexp.MustCompile(`^[A-Z2-7]{1,32}$`)

// Stamp takes one step of a restore point on the fence's instance (S6).
func (s *Server) Stamp(ctx context.Context, req *pb.StampRequest) (_ *pb.StampResponse, err error) {
	if !stampForm.MatchString(req.GetStamp()) {
		return nil, rpc.FieldErrorf("stamp", "1 to 32 bytes of [A-Z2-7]", "%.64q", req.GetStamp())
	}
	if err := s.verifyInstance(ctx, req.GetFence()); err != nil {
		return nil, err
	}

	resp := &pb.StampResponse{}
	db := s.fence.epoch.db
	switch req.GetStep() {
	case pb.StampRequest_WRITE:
		err = db.WriteStamp(ctx, req.GetStamp())
	case pb.StampRequest_LOCATE:
		resp.Position, err = db.LogPosition(ctx)
	case pb.StampRequest_CLEAR:
		err = db.ClearStamp(ctx, req.GetStamp())
	default:
		return nil, rpc.FieldErrorf("step", "WRITE, LOCATE or CLEAR", "%s", req.GetStep())
	}
	if err != nil {
		return nil, rpc.Errorf(rpc.ReasonOutcomeUnknown, "%w", err)
	}
	return resp, s.fence.epoch.check(req.GetFence())
}

// mayBeAtPoint reports whether the server may have been recovered to a restore point. Its prepared branches must then
// stay as they are, even if the cluster remembers their commit (S7). Once a fence has named an instance, the agent
// reaches only one that the leader has chosen.
func (q *inquirer) mayBeAtPoint(ctx context.Context) bool {
	f := &q.fence.epoch
	if f.db == nil || f.current.Load() != nil {
		return false
	}

	ctx, done := q.stampTimeout.Start(ctx, cleanupTimeout)
	defer done()
	found, err := f.db.ListInstances(ctx, &pb.ListInstancesRequest{})
	return err != nil || slices.ContainsFunc(found.GetInstances(), func(i *pb.Instance) bool { return i.GetStamp() != "" && !i.GetAdmitted() })
}
