package client

import (
	"context"
	"testing"

	"github.com/concordat-tx/concordat/rpc"
)

// TestLastWord: of the errors of one call, in this order, the one to tell.
func TestLastWord(t *testing.T) {
	const dead, lost, leaderless, busy, cut, refused = rpc.ReasonUnreachable, rpc.ReasonConnectionLost, rpc.ReasonNoLeader,
		rpc.ReasonOverloaded, rpc.ReasonDeadline, rpc.ReasonInvalidArgument
	for name, tc := range map[string]struct {
		errors []rpc.ErrorReason
		want   rpc.ErrorReason
	}{
		"one":                             {[]rpc.ErrorReason{busy}, busy},
		"the newest":                      {[]rpc.ErrorReason{leaderless, busy}, busy},
		"the dead say nothing":            {[]rpc.ErrorReason{leaderless, dead, dead}, leaderless},
		"all are dead now":                {[]rpc.ErrorReason{leaderless, dead, dead, dead}, dead},
		"one lives":                       {[]rpc.ErrorReason{dead, dead, leaderless, dead, dead}, leaderless},
		"all dead, and one is back":       {[]rpc.ErrorReason{dead, dead, dead, leaderless, dead}, leaderless},
		"what broke off may have arrived": {[]rpc.ErrorReason{leaderless, lost}, lost},
		"cut short":                       {[]rpc.ErrorReason{leaderless, cut}, leaderless},
		"cut short among the dead":        {[]rpc.ErrorReason{leaderless, dead, cut}, leaderless},
		"nothing but cut short":           {[]rpc.ErrorReason{cut}, cut},
		"refused for good":                {[]rpc.ErrorReason{leaderless, refused}, refused},
	} {
		t.Run(name, func(t *testing.T) {
			last := retries{nodes: 3}
			var told *rpc.Error
			for _, reason := range tc.errors {
				told = last.observe(context.Background(), rpc.FromError(rpc.Errorf(reason, "%s", reason)))
			}
			if told.Reason != tc.want {
				t.Errorf("told is %s, want %s", told.Reason, tc.want)
			}
		})
	}
	ended, cancel := context.WithCancel(context.Background())
	last := retries{nodes: 1}
	last.observe(ended, rpc.FromError(rpc.Errorf(leaderless, "no leader")))
	cancel()
	if told := last.observe(ended, rpc.FromError(rpc.Errorf(dead, "cut"))); told.Reason != leaderless {
		t.Errorf("after the end of the call told is %s", told.Reason)
	}
}
