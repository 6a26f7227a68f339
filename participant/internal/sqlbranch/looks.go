package sqlbranch

import (
	"context"
	"sync"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Looks runs the queries of ListInstances. The leader must not wait longer for a dead server, so it raises its limit only
// when a look has succeeded late (docs/design/slow-databases.md). The zero value is ready, and safe for concurrent use.
type Looks struct {
	byPath sync.Map // of *retry.Overtime
}

// Do returns the result of look, and the value for ListInstancesResponse.TookMs. It returns shortly before ctx ends, even
// if look goes on. path is comparable, and tells the addresses apart, and the open connections from the new ones.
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
