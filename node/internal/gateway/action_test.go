package gateway

import (
	"testing"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestErrorsNameTheNextAction(t *testing.T) {
	calls := map[string]*call{
		"run":                  {message: &pb.SubmitRequest{Run: "run00001"}},
		"run with a chosen id": {message: &pb.SubmitRequest{Run: "run00001", ChosenId: true}},
		"payloads":             {message: &pb.SubmitRequest{ChosenId: true}},
		"no id":                {message: &pb.SubmitRequest{}, generatedID: true},
		"abort":                {message: &pb.AbortRequest{}},
	}
	for _, c := range []struct {
		call             string
		reason           rpc.ErrorReason
		action, rejected string
	}{
		{"run", rpc.ReasonRunRefused, "RETRY", "true"},
		{"run", rpc.ReasonExpired, "RETRY", "true"},
		{"run", rpc.ReasonWrongGeneration, "RETRY", "true"},
		{"abort", rpc.ReasonExpired, "FAIL", "true"},

		{"run with a chosen id", rpc.ReasonIDReused, "RETRY", "true"},
		{"run", rpc.ReasonIDReused, "FAIL", "true"},
		{"payloads", rpc.ReasonIDReused, "FAIL", "true"},

		{"run", rpc.ReasonOverloaded, "RESEND", "false"},
		{"unread", rpc.ReasonOverloaded, "RESEND", "false"},
		{"payloads", rpc.ReasonOverloaded, "RESEND", "true"},
		{"run", rpc.ReasonDiskReserve, "FAIL", "false"},
		{"run", rpc.ReasonParticipantUnavailable, "FAIL", "false"},
		{"payloads", rpc.ReasonParticipantUnavailable, "FAIL", "true"},
		{"run", rpc.ReasonNoLeader, "RESEND", "false"},
		{"payloads", rpc.ReasonNoLeader, "RESEND", "false"},

		{"run", rpc.ReasonOutcomeUnknown, "RESEND", "false"},
		{"no id", rpc.ReasonOutcomeUnknown, "FAIL", "false"},
		{"no id", rpc.ReasonOverloaded, "RESEND", "true"},
		{"run", rpc.ReasonMayHaveCommitted, "FAIL", "false"},
		{"run", "OF_A_NEWER_LEADER", "FAIL", "false"},

		{"run", rpc.ReasonInvalidArgument, "FAIL", "true"},
		{"unread", rpc.ReasonUnauthenticated, "FAIL", "true"},
	} {
		var err error = &rpc.Error{Reason: c.reason}
		if c.call != "unread" {
			err = &callError{err, calls[c.call]}
		}
		if got := newWireError(err).Details; got["action"] != c.action || got["rejected"] != c.rejected {
			t.Errorf("%s: got %v, want action %s and rejected %s", c.call, got, c.action, c.rejected)
		}
	}
}
