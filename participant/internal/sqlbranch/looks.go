package sqlbranch

import (
	"context"
	"sync"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Looks runs the queries, or "looks", with which ListInstances identifies a server. A dead server must not make the
// leader wait longer, so the leader raises its timeout only after a look has succeeded late
// (docs/design/slow-databases.md). The zero value is ready, and safe for concurrent use.
type Looks struct {
	byPath sync.Map // of *retry.Overtime
}

// Do returns the result of look, and the value for ListInstancesResponse.TookMs. It returns shortly before ctx ends,
// even if look is still running. Durations are tracked separately for each path, a comparable value that distinguishes
// addresses, and existing connections from new ones.
func (l *Looks) Do(ctx context.Context, sockets *Sockets, path any, look func(context.Context) (*pb.Instance, error)) (_ *pb.Instance, tookMs uint32, _ error) {
	ctx, cancel := BeforeDeadline(ctx)
	defer cancel()

	stored, _ := l.byPath.LoadOrStore(path, &retry.Overtime{})
	overtime := stored.(*retry.Overtime)
	found, err := retry.WithOvertime(ctx, sockets.Context(), overtime, look)
	if took := overtime.Took(); took > 0 {
		tookMs = uint32(took.Milliseconds()) + 1
	}
	return found, tookMs, err
}
