package explain

import (
	"testing"
	"time"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// The leader never decides a transaction of an older generation, so the advice must not be to wait.
func TestExplainOlderGeneration(t *testing.T) {
	txn := &pb.TransactionResponse{Id: "t", State: pb.State_STATE_PREPARING, Attempt: &pb.Attempt{Generation: 1, Term: 2, Sequence: 1}}
	for generation, want := range []string{"concordat tx watch t", "concordat tx watch t", "concordat tx resolve t --commit"} {
		e := explain(txn, facts{generation: uint32(generation)}, time.Now())
		if e.decisionLost {
			e.describeEvidence(&pb.Evidence{})
		}
		if got := e.Advice[0].Command; got != want {
			t.Errorf("generation %d: advice %q, want %q", generation, got, want)
		}
	}
}

func TestDurationText(t *testing.T) {
	for d, want := range map[time.Duration]string{
		-time.Second:                          "0s",
		1234 * time.Millisecond:               "1.23s",
		12*time.Second + 300*time.Millisecond: "12s",
		90 * time.Second:                      "1m30s",
		25*time.Hour + 10*time.Minute + 30:    "25h10m",
		80 * time.Hour:                        "3d",
	} {
		if got := DurationText(d); got != want {
			t.Errorf("%d: %q, want %q", d, got, want)
		}
	}
}
