package client

import (
	"context"
	"testing"

	"github.com/concordat-tx/concordat/rpc"
)

func TestRetrierSelectsError(t *testing.T) {
	const dead, lost, leaderless, busy, expired, refused = rpc.ReasonUnreachable, rpc.ReasonConnectionLost, rpc.ReasonNoLeader,
		rpc.ReasonOverloaded, rpc.ReasonDeadline, rpc.ReasonInvalidArgument
	for name, tc := range map[string]struct {
		errors []rpc.ErrorReason
		want   rpc.ErrorReason
	}{
		"one":                        {[]rpc.ErrorReason{busy}, busy},
		"the newest":                 {[]rpc.ErrorReason{leaderless, busy}, busy},
		"some nodes unreachable":     {[]rpc.ErrorReason{leaderless, dead, dead}, leaderless},
		"all nodes unreachable":      {[]rpc.ErrorReason{leaderless, dead, dead, dead}, dead},
		"one node reachable":         {[]rpc.ErrorReason{dead, dead, leaderless, dead, dead}, leaderless},
		"one node recovers":          {[]rpc.ErrorReason{dead, dead, dead, leaderless, dead}, leaderless},
		"connection lost":            {[]rpc.ErrorReason{leaderless, lost}, lost},
		"deadline":                   {[]rpc.ErrorReason{leaderless, expired}, leaderless},
		"unreachable, then deadline": {[]rpc.ErrorReason{leaderless, dead, expired}, leaderless},
		"only a deadline":            {[]rpc.ErrorReason{expired}, expired},
		"not retryable":              {[]rpc.ErrorReason{leaderless, refused}, refused},
	} {
		r := retrier{nodes: 3}
		var got *rpc.Error
		for _, reason := range tc.errors {
			got = r.observe(t.Context(), &rpc.Error{Reason: reason})
		}
		if got.Reason != tc.want {
			t.Errorf("%s: got %s, want %s", name, got.Reason, tc.want)
		}
	}
	ended, cancel := context.WithCancel(context.Background())
	r := retrier{nodes: 1}
	r.observe(ended, &rpc.Error{Reason: leaderless})
	cancel()
	if got := r.observe(ended, &rpc.Error{Reason: dead}); got.Reason != leaderless {
		t.Errorf("after cancellation: got %s", got.Reason)
	}
}
