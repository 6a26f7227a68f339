package request

import (
	"context"
	"net/http"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// In test mode, a test calls a handler directly from inside a transaction function, with no cluster or signed header.
// The handler shares the run's database transactions, so its work cannot be rolled back separately. If the handler
// writes and then fails, the whole run must therefore fail.

// TestMode records whether this process has created a test client. If so, services need no key, pools may use any
// database, and Require routes accept ordinary requests. Real transactions still need a key and a supported database.
var TestMode atomic.Bool

// TestTimeout is the run timeout in test mode. It is long enough for a test to be paused in a debugger.
const TestTimeout = time.Hour

// joinTest implements Join for a request made inside a test-mode run. The handler shares that run's connections. See
// "Test mode" in docs/design/libraries/caller.md.
func (s *Service) joinTest(ctx context.Context, run *Request, method, path string) (context.Context, Joined, *Answer) {
	route := s.router.route(method, path, true)
	switch {
	case route.Incoming == Ignore:
		return ordinaryContext(ctx, method, route.Route), nil, nil
	case !route.takesPart():
		return ctx, nil, refusal(route.whyNot(method, path))
	case run.IsSerializable():
		if err := route.checkSerializable(method, path); err != nil {
			return ctx, nil, refusal(err)
		}
	}

	if err := run.Branches.RaiseIsolation(branch.LevelName(route.Isolation)); err != nil {
		return ctx, nil, newAnswer(0, "", err)
	}
	return ctx, &requestFromTest{run, countChanges(run)}, nil
}

// requestFromTest implements Joined in test mode. It prepares nothing, and only stops failed work from committing.
type requestFromTest struct {
	run           *Request
	changesBefore int // the result of countChanges before the handler ran
}

// countChanges returns the number of write statements, calls, payloads and callbacks recorded for the run. If it grows
// while a handler runs, the handler has done something that would have to be undone after a failure.
func countChanges(r *Request) int { return int(r.scope.WriteStatements.Load()) + r.Effects.Count() }

func (in *requestFromTest) Finish(status int) Answer {
	if status >= http.StatusBadRequest {
		return in.Withdraw(status)
	}
	return Answer{Status: status, Receipts: "none"}
}

func (in *requestFromTest) Withdraw(status int) Answer {
	if countChanges(in.run) > in.changesBefore {
		in.run.Failures.ForbidSuccess(wire.RollbackOnly("test-request-failed", "a request failed after a write or a callback, and test mode cannot roll back a single request; "+
			"let the transaction function fail too, or run this test against 'concordat dev'", nil))
	}
	return Answer{Status: status, Receipts: "none"}
}

func (*requestFromTest) Matched(string) {}
func (*requestFromTest) Close()         {}
