package cluster

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/hashicorp/raft"
)

func TestProposalStatusOf(t *testing.T) {
	for _, tc := range []struct {
		err  error
		want ProposalStatus
	}{
		{nil, Applied},
		{raft.ErrNotLeader, NotApplied},
		{raft.ErrEnqueueTimeout, NotApplied},
		{raft.ErrLeadershipTransferInProgress, NotApplied},
		{ErrNotLeading, NotApplied},
		{ErrQueueFull, NotApplied},
		{ErrTooLarge, NotApplied},
		{ErrUnencodable, NotApplied},
		{ErrClosed, NotApplied},
		{fmt.Errorf("propose: %w", raft.ErrNotLeader), NotApplied},
		{raft.ErrLeadershipLost, Unknown},
		{raft.ErrRaftShutdown, Unknown},
		{raft.ErrAbortedByRestore, Unknown},
		{ErrAbandoned, Unknown},
		{context.Canceled, Unknown},
		{context.DeadlineExceeded, Unknown},
		{fmt.Errorf("the command is in flight: %w", context.DeadlineExceeded), Unknown},
		{errors.New("node is not the leader"), Unknown}, // errors are matched by identity, not by text
	} {
		t.Run(fmt.Sprint(tc.err), func(t *testing.T) {
			if got := ProposalStatusOf(tc.err); got != tc.want {
				t.Errorf("%v, want %v", got, tc.want)
			}
		})
	}
}
