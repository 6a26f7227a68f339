package dbwatch

import (
	"context"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	// The first time limits of ListInstances on an open connection, and on new ones.
	lookTimeout   = time.Second
	surveyTimeout = 3 * time.Second
)

// databaseTimeouts are the limits of a watcher's calls (docs/design/slow-databases.md).
//
// They grow only after a slow success, so that a dead server cannot delay a failover.
type databaseTimeouts struct {
	look, survey retry.Timeout // ListInstances on an open connection, and on new ones
	check, admit watchStep
}

// forListInstances returns the limit of a ListInstances, and a function that takes its response.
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

// observeSuccess adapts a limit to the time of a success, or does nothing if that is 0. It at most doubles the limit,
// because one long wait, as for a server that has stood still, says little about the next.
func observeSuccess(timeout *retry.Timeout, limit, took time.Duration) {
	if took > 0 {
		timeout.Observe(min(took, limit))
	}
}

// watchStep is the limit of one kind of call. A call that exceeds it goes on, to show whether it only needs more time.
type watchStep struct {
	timeout  retry.Timeout
	overtime retry.Overtime
}

// callStep is CallAgent with the limit of step, which is at least base. The call must be safe if it arrives late.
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
