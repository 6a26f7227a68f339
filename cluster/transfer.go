package cluster

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"
)

// transferChecks is how many election timeouts Raft may reject proposals after a failed transfer before the
// process exits.
const transferChecks = 8

// ErrNotMember means that the target of a transfer is unknown, a learner or this node.
var ErrNotMember = errors.New("not another voter of this cluster")

var errStuck = errors.New("raft still refuses proposals long after a leadership transfer failed (raft#696): this process exits so that another node can lead; restart it")

// TransferLeadershipTo transfers leadership to the given node. Check first that the node is reachable: proposals
// are rejected during the transfer, which takes up to an election timeout if it fails.
//
// A failed transfer can leave a leader that rejects all proposals forever (raft#696). The process then exits:
// here if it still leads, or in establish if it is elected again.
func (r *Replica) TransferLeadershipTo(ctx context.Context, id string) error {
	running := r.raft.Load()
	if running.State() != raft.Leader {
		return fmt.Errorf("transfer leadership: %w", ErrNotLeading)
	}
	// The check below would mistake a concurrent transfer for a stuck one.
	if !r.transferring.TryLock() {
		return fmt.Errorf("transfer leadership: %w", raft.ErrLeadershipTransferInProgress)
	}
	defer r.transferring.Unlock()
	to, ok := find(r.voters(), id)
	if !ok || id == r.cfg.NodeID {
		return fmt.Errorf("transfer leadership to %q: %w", id, ErrNotMember)
	}
	err := r.await(ctx, func() error {
		return running.LeadershipTransferToServer(to.server().ID, to.server().Address).Error()
	})
	if err == nil {
		return nil
	}
	for start := time.Now(); time.Since(start) < transferChecks*r.cfg.Election; {
		barrier := r.await(context.Background(), func() error { return running.Barrier(0).Error() })
		stuck := errors.Is(barrier, raft.ErrLeadershipTransferInProgress)
		if !stuck || !r.sleep(r.cfg.Election/4) { // Raft accepts proposals again, or the node is deposed or stopping
			return fmt.Errorf("transfer leadership: %w", err)
		}
	}
	r.fail.stop(errStuck)
	return errStuck
}
