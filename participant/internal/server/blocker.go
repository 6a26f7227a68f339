package server

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
)

// blockerPause is the time between two searches for a blocking session.
const blockerPause = 2 * time.Second

// blockerLoop keeps alertBlocked active while a statement that waits for an overdue branch keeps the agent out of its
// tables, until ctx ends. The database cannot detect that deadlock, and only an administrator may end the statement (P17).
func (s *Server) blockerLoop(ctx context.Context, db sqldb.BlockerFinder) {
	var timeout retry.Timeout
	for retry.Sleep(ctx, blockerPause) == nil {
		if !s.hasOverdueBranch() {
			s.alerts.resolve(resource.Ref{}, alertBlocked)
			continue
		}

		limited, done := timeout.Start(ctx, settleTimeout)
		b, err := db.FindBlocker(limited)
		done()
		if err != nil {
			s.log.Debug("cannot look for a blocking session now, trying again later", "error", err)
		}
		if b == nil { // also after an error: a restarted server may have given the id to another session
			s.alerts.resolve(resource.Ref{}, alertBlocked)
			continue
		}

		// Put the SQL statement first, because the names are user-controlled and the text may be truncated.
		problem := fmt.Errorf("to cancel it, run %s It is session %d, on table %s (user %q, client %q)", b.Cancel, b.Session, b.Table, b.User, b.Client)
		s.alerts.raise(condition{kind: alertBlocked, message: "a statement that waits for a prepared branch blocks the agent"}, resource.Ref{}, "error", problem)
		s.alerts.recordFailures(alertBlocked, resource.Ref{}, 0, problem)
	}
}

// hasOverdueBranch reports whether a branch should have been settled AlertAfter ago. A statement may have to wait for an
// application's branch until its timeout, and that needs no administrator.
func (s *Server) hasOverdueBranch() bool {
	for b := range s.doubt.all {
		if time.Since(b.since) >= s.cfg.AlertAfter {
			return true
		}
	}
	return slices.ContainsFunc(s.apps.list(), func(b applicationBranch) bool { return time.Since(b.since) >= b.Timeout+s.cfg.AlertAfter })
}
