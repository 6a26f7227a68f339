package sqldb

import (
	"context"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// SessionLister is an optional interface for an ApplicationDatabase that shows what is running.
type SessionLister interface {
	// ListSessions returns the open application branches, the sessions that wait for a lock, and their blockers. It is
	// read-only, and safe for concurrent use.
	ListSessions(ctx context.Context) ([]*pb.Session, error)
}
