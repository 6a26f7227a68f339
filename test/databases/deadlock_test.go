package databases

import (
	"fmt"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

// Clients lock two rows of both databases in opposite order. Neither database detects these deadlocks, but the
// lock timeout resolves them: every transaction finishes and some commit.
func TestOppositeOrder(t *testing.T) {
	const clients, enough = 32, 20
	w := newFixture(t)
	l := newLoad(w)
	start := time.Now()
	var wg sync.WaitGroup
	for client := range clients {
		wg.Go(func() {
			for n := 0; l.commits.Load() < enough && time.Since(start) < branchtest.Patience; n++ {
				id := fmt.Sprintf("opposite-%d-%d", client, n)
				var postings []posting
				var branches []*pb.Branch
				for i, kind := range databases {
					postings = append(postings, posting{kind, 0, 1}, posting{kind, 1, -1})
					first, second := change(kind, 0, 1), change(kind, 1, -1)
					if (client>>i)%2 == 1 { // covers all four combinations of orders
						first, second = second, first
					}
					branches = append(branches, sqlBranch(kind, first, second, marking(kind, id)))
				}
				r, err := w.Client.Submit(within(t), &pb.SubmitRequest{
					Id: &id, Branches: branches, Timeout: durationpb.New(time.Second), Wait: pb.Wait_COMPLETED,
				})
				if err != nil {
					t.Errorf("%s has not ended: %v", id, err)
				}
				l.record(id, postings, r, err)
			}
		})
	}
	wg.Wait()
	w.nothingPrepared(*settleLimit)
	t.Logf("%d clients for %v: %d commits, aborted by reason %v", clients, time.Since(start).Round(time.Millisecond), l.commits.Load(), l.aborts)
	l.compare()
	if n := l.aborts[pb.Reason_EXHAUSTED]; n > 0 {
		t.Errorf("%d lock conflicts were reported as EXHAUSTED", n)
	}
	if l.commits.Load() < enough {
		t.Errorf("%d commits, want %d", l.commits.Load(), enough)
	}
}
