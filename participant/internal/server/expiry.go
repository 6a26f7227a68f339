package server

import (
	"context"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// A branch that is not prepared holds its locks in a session of the application. If that application will not end the
// branch, the agent ends the session. This is always safe: without a receipt, no commit can depend on the branch.

// The intervals between searches for sessions to end.
const (
	expiryPause   = 250 * time.Millisecond
	lostHoldPause = 500 * time.Millisecond
)

// expiryLoop ends the branches that are past their timeout, until ctx ends (L9). It needs no leader.
func (s *Server) expiryLoop(ctx context.Context, db sqldb.SessionEnder) {
	s.endSessions(ctx, expiryPause, "application branches that were still running after their timeout", db.EndExpired)
}

// lostHoldLoop ends the branches whose holding run has ended, until ctx ends (A9). While all branches are short, it
// sends the leader nothing. The search needs a leader, so a standby can leave it to the endpoint that this leader uses.
func (s *Server) lostHoldLoop(ctx context.Context, db sqldb.HoldEnder) {
	s.endSessions(ctx, lostHoldPause, "lost holds, whose transactions had already ended", func(ctx context.Context) ([]uint64, error) {
		if s.standsBy() {
			return nil, nil
		}
		tags, err := db.LongRunning(ctx)
		if err != nil {
			return nil, err
		}

		var ended []string
		for batch := range slices.Chunk(tags, maxBatch) {
			resp, err := s.askLeader(ctx, inquiryTimeout, &pb.ApplicationOutcomesRequest{RunningTags: batch})
			if err != nil {
				s.log.Debug("cannot ask about running branches now, trying again later", "error", err)
				break
			}
			ended = append(ended, resp.GetEndedRuns()...)
		}
		if len(ended) == 0 {
			return nil, nil
		}
		return db.EndRuns(ctx, ended)
	})
}

// endSessions calls end after each pause, and logs what it did. Of a series of failures, only the first is a warning.
func (s *Server) endSessions(ctx context.Context, pause time.Duration, what string, end func(context.Context) ([]uint64, error)) {
	var timeout retry.Timeout
	failing := false
	for s.activity.pause(ctx, pause) == nil {
		limited, done := timeout.Start(ctx, cleanupTimeout)
		sessions, err := end(limited)
		if len(sessions) > 0 {
			s.log.Warn("ended the sessions of "+what, "sessions", sessions)
		}
		if err != nil {
			log := s.log.Warn
			if failing || limited.Err() != nil || IsTransient(err) {
				log = s.log.Debug
			}
			log("cannot end the sessions of "+what, "error", err)
		}
		failing = err != nil
		done()
	}
}
