package databases

import (
	"fmt"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/workload"
)

// Clients lock two rows of both databases in opposite order. Neither database detects these deadlocks, but the
// lock timeout resolves them: every transaction finishes and some commit.
func TestOppositeOrder(t *testing.T) {
	const clients, enough = 32, 20
	w := newFixture(t)
	l := newLoad(w, databases...)
	start := time.Now()
	var wg sync.WaitGroup
	for client := range clients {
		wg.Go(func() {
			for l.commits(workload.Submitted) < enough && time.Since(start) < branchtest.Patience {
				number := l.NextNumber()
				id := fmt.Sprint("opposite-", number)
				var branches []*pb.Branch
				for i, kind := range databases {
					first, second := change(kind, 0, 1), change(kind, 1, -1)
					if (client>>i)%2 == 1 { // covers all four combinations of orders
						first, second = second, first
					}
					branches = append(branches, l.branch(kind, number, first, second, change(kind, 0, -1), change(kind, 1, 1))) // the audit expects only the transfer
				}
				r, err := w.Client.Submit(within(t), &pb.SubmitRequest{
					Id: &id, Branches: branches, Timeout: durationpb.New(time.Second), Wait: pb.Wait_COMPLETED,
				})
				if err != nil {
					t.Errorf("%s has not ended: %v", id, err)
				}
				if r.GetReason().GetCode() == pb.Reason_EXHAUSTED {
					t.Errorf("a lock conflict of %s was reported as EXHAUSTED", id)
				}
				l.record(number, id, r.GetOutcome())
			}
		})
	}
	wg.Wait()
	w.nothingPrepared(*settleLimit)
	commits := l.commits(workload.Submitted)
	t.Logf("%d clients for %v: %d commits", clients, time.Since(start).Round(time.Millisecond), commits)
	must(t, l.Audit(l.contents()))
	if commits < enough {
		t.Errorf("%d commits, want %d", commits, enough)
	}
}
