package server

import (
	"context"
	"time"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/rpc/retry"
)

// expiryPause is the time between two searches for expired branches.
const expiryPause = 250 * time.Millisecond

// expiryLoop frees the locks of running branches whose application has frozen or died, until ctx ends (L9). It needs no
// leader, because a branch that is not prepared may always be rolled back.
func (s *Server) expiryLoop(ctx context.Context, db sqldb.SessionEnder) {
	failing := false
	for retry.Sleep(ctx, expiryPause) == nil {
		limited, cancel := context.WithTimeout(ctx, cleanupTimeout)
		sessions, err := db.EndExpired(limited)
		if len(sessions) > 0 {
			s.log.Warn("ended the sessions of application branches that were still running after their timeout", "sessions", sessions)
		}
		if err != nil {
			log := s.log.Warn
			if failing || limited.Err() != nil || IsTransient(err) {
				log = s.log.Debug
			}
			log("cannot end the sessions of expired application branches", "error", err)
		}
		failing = err != nil
		cancel()
	}
}
