package transactions

import (
	"bytes"
	"errors"
	"time"

	"github.com/concordat-tx/concordat/node/internal/coordinator/metrics"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// errBranchMismatch means that a response names a different branch than the request (P3).
var errBranchMismatch = errors.New("the participant answered for another branch")

func sameBranch(want, got *pb.BranchRef) bool {
	return want.GetId() == got.GetId() && want.GetParticipant() == got.GetParticipant() &&
		rpc.AttemptFrom(want.GetAttempt()) == rpc.AttemptFrom(got.GetAttempt()) &&
		bytes.Equal(want.GetDigest(), got.GetDigest())
}

// send starts a call to branch i and cancels any previous call to it.
func (t *transaction) send(i int, c *participants.Call) {
	b := &t.handler.branches[i]
	p := t.participants[i]
	b.inFlight.Cancel()
	b.inFlight = c

	if span := t.span.Child(metrics.OpNames[c.Op], t.id); span.Recording() {
		span.Set("participant", p.Name)
		if c.Decision != nil {
			c.Decision.Traceparent = span.Traceparent()
		}

		done := c.Done
		c.Done = func(err error) {
			if r, ok := c.Response.(*pb.PrepareResponse); ok && err == nil {
				span.Set("vote", r.GetVote().String())
			}
			span.End(err)
			done(err)
		}
	}
	p.Start(c)
}

func (t *transaction) cancelCalls() {
	for i := range t.handler.branches {
		t.handler.branches[i].inFlight.Cancel()
		t.handler.branches[i].inFlight = nil
		t.handler.branches[i].vote.stop(t.age())
	}
}

// onResponse posts the result of a call to branch i. On success it runs handle; on failure the driver schedules a
// retry. Results of cancelled or replaced calls are ignored.
func (t *transaction) onResponse(i int, c *participants.Call, err error, handle func(now time.Duration) []twophase.Effect) {
	t.post(func(now time.Duration) []twophase.Effect {
		b := &t.handler.branches[i]
		p := t.participants[i]
		if b.inFlight != c {
			return nil
		}
		b.inFlight = nil
		if err == nil {
			return handle(now)
		}

		t.runner.Metrics.Retries.WithLabelValues(p.Name, metrics.OpNames[c.Op]).Inc()
		if t.shared.driver.Branch(i).Failed == 0 { // later failures show only in the metric and the alert
			t.runner.Log.Debug("call failed; retrying", "txn", t.id, "participant", p.Name, "op", metrics.OpNames[c.Op],
				"reason", string(rpc.ReasonOf(err)), "error", err)
		}

		effects := t.shared.driver.OnFailed(now, i, c.Op, err)
		if errors.Is(err, twophase.ErrDown) && p.Down() == nil {
			// The participant is back, and its wake-up may have been handled before this failure.
			effects = append(effects, t.shared.driver.OnReachable(now, i)...)
		}
		return effects
	})
}
