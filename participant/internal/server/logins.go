package server

import (
	"context"
	"fmt"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// loginPause is the delay between retries in loginLoop.
const loginPause = time.Second

// loginProblem returns an error if this process cannot open new connections. The leader then prefers another endpoint.
func (s *Server) loginProblem() error {
	if db, ok := s.rm.(sqldb.LoginReporter); ok {
		if err := db.Logins().Problem(); err != nil {
			return &TransientError{Err: fmt.Errorf("the open connections work, but new ones fail: %w", err)}
		}
	}
	return nil
}

// loginLoop repeats a failed login until one succeeds or ctx ends. An agent that the leader no longer uses needs no new
// connection, so it would otherwise never notice that the problem is over.
func (s *Server) loginLoop(ctx context.Context, db sqldb.LoginReporter) {
	var timeout retry.Timeout
	for retry.Sleep(ctx, loginPause) == nil {
		if db.Logins().LastError() == nil || s.reach.failing.Load() { // failing pings log in by themselves
			continue
		}

		limited, done := timeout.Start(ctx, settleTimeout)
		end := db.Logins().Begin()
		resp, err := db.ListInstances(limited, &pb.ListInstancesRequest{Reconnect: true})
		if err == nil && len(resp.GetInstances()) == 0 {
			err = db.Logins().LastError()
		}
		end(err)
		done()
	}
}
