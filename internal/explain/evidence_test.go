package explain

import (
	"fmt"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestNoAdviceToForceAnAbortAgainstAMarker(t *testing.T) {
	advisesForce := func(committed ...*pb.Evidence_Branch) bool {
		var e Explanation
		e.describeEvidence(&pb.Evidence{
			Waiting: []*pb.Evidence_Branch{{Participant: "payments", Run: "run00001"}}, Committed: committed, Unavailable: []string{"miles"},
		})
		return strings.Contains(fmt.Sprint(e.Advice), "--force")
	}

	if !advisesForce() {
		t.Error("the operator is not told how to abort without the lost database")
	}
	if advisesForce(&pb.Evidence_Branch{Participant: "seats", Run: "run00001"}) {
		t.Error("following the advice would split the transaction")
	}
}
