package server

import (
	"context"
	"errors"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
)

// supportPause is the time between two checks of a busy or unsupported server. An idle one is checked only when this
// loop gets a turn; see turnEvery.
const supportPause = 2 * time.Second

// supportLoop keeps alertUnsupported active while the database refuses new branches because of its server's version or
// settings, until ctx ends.
func (s *Server) supportLoop(ctx context.Context, db sqldb.SupportChecker) {
	var timeout retry.Timeout
	isAlerting := false
	for ctx.Err() == nil {
		limited, done := timeout.Start(ctx, settleTimeout)
		problem, err := db.CheckSupport(limited)
		done()

		switch {
		case err != nil:
			s.log.Debug("cannot check the server's version now, trying again later", "error", err)
		case problem == "":
			isAlerting = false
			s.alerts.resolve(resource.Ref{}, alertUnsupported)
		default:
			isAlerting = true
			s.alerts.raise(condition{kind: alertUnsupported, message: "the database server is unsupported, so new branches are refused"}, resource.Ref{}, "error", problem)
			s.alerts.recordFailures(alertUnsupported, resource.Ref{}, 0, errors.New(problem))
		}

		// An agent on standby gets no turns, and must still end its alert.
		if isAlerting {
			_ = retry.Sleep(ctx, supportPause)
		} else {
			_ = s.activity.pause(ctx, supportPause)
		}
	}
}
