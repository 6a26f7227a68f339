package transactions

import (
	"context"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// A client can repeat the Submit of an unfinished transaction with ever new own receipts.
func TestCallerThatHasLeftKeepsNoMemory(t *testing.T) {
	rn := newTestRunner(t.Context())
	txn := &transaction{runner: rn, shared: sharedState{rec: &fsm.Txn{State: fsm.Committing}}, participants: make([]*participants.Client, 2), decided: make(chan struct{})}
	close(txn.decided)
	for i := range byte(20) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
		_, _ = rn.await(ctx, txn, pb.Wait_COMPLETED, fsm.Digest{i})
		cancel()
	}
	if len(txn.shared.partial) > 0 {
		t.Errorf("%d waits are left", len(txn.shared.partial))
	}
}
