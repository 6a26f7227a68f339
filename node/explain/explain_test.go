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
		if got := explain(txn, facts{generation: uint32(generation)}, time.Now()).Advice[0].Command; got != want {
			t.Errorf("generation %d: advice %q, want %q", generation, got, want)
		}
	}
}
