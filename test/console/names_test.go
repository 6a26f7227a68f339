package console

import (
	"fmt"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// failCheckouts runs a mixed load until the headline has noticed that 40 % of the checkouts fail.
func (f fixture) failCheckouts(p *page) {
	n := 0
	newID := func() string { n++; return fmt.Sprint("order-", n) }
	ms := func(least int) *durationpb.Duration {
		return durationpb.New(time.Duration(least+n*7%least) * time.Millisecond)
	}
	commit := func(name string, least int) {
		id := newID()
		_, err := f.Client.Submit(f.t.Context(), &pb.SubmitRequest{
			Id: &id, Branches: []*pb.Branch{put("seats", id), put("payments", id)}, Timeout: durationpb.New(time.Minute), Report: &pb.Report{Name: name, Duration: ms(least)},
		})
		must(f.t, err)
	}

	eventually.True(f.t, "the headline names the checkout", func() bool {
		for range 2 {
			f.reportRollback(newID(), &pb.Report{Name: "checkout", Duration: ms(6), Failure: pb.Report_UNAVAILABLE, Calls: []*pb.Report_Call{{Service: "fraud-check"}}})
			commit("checkout", 20)
			commit("swap seats", 9)
		}
		commit("checkout", 20)
		f.reportRollback(newID(), &pb.Report{Name: "swap seats", Duration: ms(4), Failure: pb.Report_APPLICATION_ERROR})
		commit("refund", 40)
		return p.holds(`document.querySelector('h1').textContent === '“checkout” is failing · The cluster is healthy'`)
	})
}

// A team finds out which transaction fails, and which service is to blame.
func TestNames(t *testing.T) {
	testgroup.Gate(t)
	t.Parallel()
	f := start(t, localcluster.Config{Nodes: 1, ServerArgs: []string{"--alert-after", "1s"}})
	p := f.openNode(f.Nodes[0], "viewer/ann")
	p.visit("overview", "The cluster is healthy", "No transactions yet")
	p.inspect("names-empty")

	f.failCheckouts(p)
	const rows = `[...document.querySelector('main .card').querySelectorAll('tbody tr')].map((tr) => [0, 3, 4, 6].map((i) => tr.cells[i].textContent).join('|'))`
	p.until(rows+`.join(' ') === %q`, "checkout|60%|40%|Unavailable at fraud-check swap seats|66.7%|0%|– refund|100%|0%|–")
	p.inspect("names")

	p.press(`a[title="refund"]`)
	p.shows("The latest transactions named refund of operator/admin", "order-", "Committed", "Duration")
	p.until(`!document.querySelector('tbody').textContent.includes('Rolled back')`)
	p.visit("transactions?reports=true&name=checkout", "Unavailable at fraud-check (no response)")
	p.inspect("names-transactions")
}
