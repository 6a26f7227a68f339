package api

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// The bounds of a pause (S5). Held transactions keep their locks, and the lock wait of a run that can be retried begins at one second.
const (
	defaultPauseMS   = 1000
	maxClientPauseMS = 1000
	maxPauseMS       = 5000

	maxPausedParticipants = 1000
	maxPauseTokenBytes    = 64
)

// Pause holds back the commits of some participants.
func (s *Server) Pause(ctx context.Context, req *pb.PauseRequest) (*pb.PauseResponse, error) {
	limit, err := pauseLimit(ctx, req.GetLimitMs())
	if err = cmp.Or(checkNames("participants", req.GetParticipants(), 1), err); err != nil {
		return nil, err
	}
	return atLeader(ctx, s, pb.Cluster_Pause_FullMethodName, req,
		func(l *coordinator.Leadership) (*pb.PauseResponse, error) {
			return l.Pauses.Pause(ctx, req.GetParticipants(), limit)
		})
}

// Resume ends a pause. It fails if the pause has already ended.
func (s *Server) Resume(ctx context.Context, req *pb.ResumeRequest) (*pb.ResumeResponse, error) {
	token := req.GetToken()
	if err := cmp.Or(require(token != "", "token", "the token that Pause returned", "%q", token), checkBytes("token", len(token), maxPauseTokenBytes)); err != nil {
		return nil, err
	}
	return atLeader(ctx, s, pb.Cluster_Resume_FullMethodName, req,
		func(l *coordinator.Leadership) (*pb.ResumeResponse, error) { return l.Pauses.Resume(ctx, token) })
}

// CreatePoint creates a restore point.
func (s *Server) CreatePoint(ctx context.Context, req *pb.CreatePointRequest) (*pb.RestorePoint, error) {
	limit, err := pauseLimit(ctx, req.GetLimitMs())
	if err = cmp.Or(checkNames("exclude", req.GetExclude(), 0), err, s.checkCluster(ctx)); err != nil {
		return nil, err
	}
	return atLeader(ctx, s, pb.Backups_CreatePoint_FullMethodName, req,
		func(l *coordinator.Leadership) (*pb.RestorePoint, error) {
			return l.Pauses.CreatePoint(ctx, req.GetExclude(), limit)
		})
}

// pauseLimit checks the field limit_ms, and applies its default.
func pauseLimit(ctx context.Context, ms uint32) (time.Duration, error) {
	switch {
	case access.CallerOf(ctx).IsClient() && ms > maxClientPauseMS:
		return 0, rpc.FieldErrorf("limit_ms", fmt.Sprintf("at most %d for a client", maxClientPauseMS), "%d", ms)
	case ms > maxPauseMS:
		return 0, rpc.FieldErrorf("limit_ms", fmt.Sprint("at most ", maxPauseMS), "%d", ms)
	}
	return time.Duration(cmp.Or(ms, defaultPauseMS)) * time.Millisecond, nil
}

// checkNames checks a list of participants.
func checkNames(field string, names []string, least int) error {
	if n := len(names); n < least || n > maxPausedParticipants {
		return rpc.FieldErrorf(field, fmt.Sprintf("%d to %d names", least, maxPausedParticipants), "%d", n)
	}
	for i, name := range names {
		if err := fsm.CheckParticipant(fmt.Sprintf("%s[%d]", field, i), name); err != nil {
			return err
		}
	}
	return nil
}
