package dbwatch

import (
	"context"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// The initial timeouts of ListInstances on an existing connection and on new connections.
	lookTimeout   = time.Second
	surveyTimeout = 3 * time.Second
)

// databaseTimeouts holds the timeouts of a watcher's calls (docs/design/slow-databases.md).
//
// They grow only after a slow success, so that a dead server cannot delay a failover.
type databaseTimeouts struct {
	look, survey retry.Timeout // ListInstances on an open connection, and on new ones
	check, admit watchStep
}

// forListInstances returns the timeout for a ListInstances call, and a function that adapts the timeout to the response.
func (t *databaseTimeouts) forListInstances(req *pb.ListInstancesRequest) (time.Duration, func(*pb.ListInstancesResponse)) {
	timeout := &t.look
	base := lookTimeout
	if req.GetReconnect() {
		timeout = &t.survey
		base = surveyTimeout
	}

	limit := timeout.Get(base)
	return limit, func(resp *pb.ListInstancesResponse) {
		observeSuccess(timeout, limit, time.Duration(resp.GetTookMs())*time.Millisecond)
	}
}

// observeSuccess adapts a timeout to the duration of a successful call. It does nothing if took is 0. The timeout at
// most doubles, because a single long wait, such as a server stall, says little about the next call.
func observeSuccess(timeout *retry.Timeout, limit, took time.Duration) {
	if took > 0 {
		timeout.Observe(min(took, limit))
	}
}

// watchStep holds the timeout for one kind of call. A call that times out keeps running in the background, to find out
// whether it only needed more time.
type watchStep struct {
	timeout  retry.Timeout
	overtime retry.Overtime
}

// callStep is like CallAgent, but uses the timeout of step, which is at least base. The call must be safe if it arrives late.
func callStep[R any](ctx context.Context, w *watcher, address string, step *watchStep, base time.Duration, call func(context.Context, pb.ParticipantClient) (R, error)) (R, error) {
	observeSuccess(&step.timeout, step.timeout.Get(base), step.overtime.Took())
	ctx, cancel := context.WithTimeout(ctx, step.timeout.Get(base))
	defer cancel()

	return retry.WithOvertime(ctx, w.State.Ctx, &step.overtime, func(ctx context.Context) (resp R, err error) {
		err = w.client.CallAgent(ctx, address, retry.MaxTimeout, func(ctx context.Context, agent pb.ParticipantClient) (err error) {
			resp, err = call(ctx, agent)
			return err
		})
		return resp, err
	})
}
