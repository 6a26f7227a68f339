package replicated

import (
	"context"
	"testing"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
)

// A client may conclude that its request had no effect only if the command is in no log (P10).
func TestProposeErrorIsDefiniteOnlyIfNothingWasLogged(t *testing.T) {
	for err, want := range map[error]rpc.ErrorReason{
		cluster.ErrNotLeading:  rpc.ReasonNotLeader,
		cluster.ErrQueueFull:   rpc.ReasonOverloaded,
		cluster.ErrTooLarge:    rpc.ReasonInvalidArgument,
		cluster.ErrUnencodable: rpc.ReasonInvalidArgument,
		cluster.ErrAbandoned:   rpc.ReasonOutcomeUnknown,
		context.Canceled:       rpc.ReasonOutcomeUnknown,
	} {
		if got := rpc.ReasonOf(ProposeError(err, "t")); got != want {
			t.Errorf("%v: got %s, want %s", err, got, want)
		}
	}
}

// The state machine repeats the leader's checks. Its rejection must tell the caller the same as theirs.
func TestRejectionsKeepTheirMeaning(t *testing.T) {
	for kind, want := range map[fsm.RejectionKind]rpc.ErrorReason{
		fsm.KindExpired:    rpc.ReasonExpired,
		fsm.KindRunRefused: rpc.ReasonRunRefused,
		fsm.KindOldEpoch:   rpc.ReasonRunRefused,
		fsm.KindWrongTerm:  rpc.ReasonNotReady,
		fsm.KindExists:     rpc.ReasonNotReady,
	} {
		if got := RejectionError(&fsm.Rejection{Kind: kind}, "t").Reason; got != want {
			t.Errorf("%s: got %s, want %s", kind, got, want)
		}
	}
}
