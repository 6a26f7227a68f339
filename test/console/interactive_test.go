package console

import (
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

func (f fixture) reportRollback(id string, report *pb.Report) {
	_, err := f.Client.Report(f.t.Context(), &pb.ReportRequest{Id: id, Report: report})
	must(f.t, err)
}

// reportBookings sends what the library of a booking service would.
func (f fixture) reportBookings() {
	ms := func(n time.Duration) *durationpb.Duration { return durationpb.New(n * time.Millisecond) }
	commit := func(id string, report *pb.Report) {
		_, err := f.Client.Submit(f.t.Context(), &pb.SubmitRequest{
			Id: &id, Branches: []*pb.Branch{put("seats", id), put("payments", id)}, Wait: pb.Wait_COMPLETED, Timeout: durationpb.New(time.Minute), Report: report,
		})
		must(f.t, err)
	}

	commit("trip-1", &pb.Report{Name: "book trip", Duration: ms(14)})
	f.reportRollback("trip-2", &pb.Report{Name: "book trip", Duration: ms(6), Failure: pb.Report_APPLICATION_ERROR})
	f.reportRollback("trip-3", &pb.Report{Name: "add luggage", Duration: ms(9), Failure: pb.Report_SECOND_CALL, Participant: "payments"})
	commit("trip-4", &pb.Report{Name: "refund", Duration: ms(11)})
	commit("trip-5", &pb.Report{Name: "swap seats", Duration: ms(1030), Retries: 1, Failure: pb.Report_DEADLOCK, Participant: "seats"})
	f.reportRollback("trip-6", &pb.Report{Name: "upgrade", Duration: ms(7600), Retries: 2, Failure: pb.Report_LOCK_TIMEOUT, Participant: "payments"})
	commit("trip-7", &pb.Report{Name: "book trip", Duration: ms(12)})
}

// A developer looks for the reason of a rollback, and for a deadlock that a retry has cured.
func TestInteractive(t *testing.T) {
	t.Parallel()
	const markup = `<img src=x onerror=alert(1)>`
	f := start(t, localcluster.Config{Nodes: 1})
	f.reportRollback("hostile", &pb.Report{Name: markup})
	f.reportBookings()
	p := f.openNode(f.Nodes[0], "viewer/ann")

	p.visit("transactions", "Lock timeout at payments", "Deadlock at seats", "operator/admin", "refund", "Rolled back", markup)
	p.inspect("interactive")
	p.visit("transactions?failed=true", "Deadlock at seats")
	p.until(`!document.body.textContent.includes('refund')`)

	p.press(`a[title="trip-5"]`)
	p.shows("COMMITTED everywhere. An earlier run rolled back because a deadlock occurred at seats.", "swap seats", "in the same order")
	p.visit("transaction?id=trip-3", "Rolled back", "add luggage", "'hold' option")
	p.inspect("rolled-back")

	p.visit("overview", "book tripCommittedpayments, seats", "upgradeRolled backpaymentsLock timeout at payments")
	eventually.True(t, "a chart counts the rollbacks", func() bool {
		f.reportRollback("again", &pb.Report{Failure: pb.Report_DEADLOCK})
		f.reportRollback("again", &pb.Report{Failure: pb.Report_SERIALIZATION_FAILURE}) // the longest label
		return p.holds(`['Deadlock', 'Serialization failure'].every((label) => document.querySelector('.halves').textContent.includes(label))`)
	})
	p.inspect("overview-rollbacks")
}
