package inprocess

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func (r *testRun) key() uint64 { return receipt.RunKey(r.id + ":" + r.run) }

// waitsFor returns the wait of a run for another. Its session has the name of the transaction.
func (r *testRun) waitsFor(holder *testRun, began uint32) *pb.LockWait {
	return &pb.LockWait{
		RunKey: r.key(), Session: r.id, WaitMs: 200, Began: began,
		Holders: []*pb.LockWait_Holder{{RunKey: holder.key(), Session: holder.id}},
	}
}

// reportWaits sends a report as the participant's agent.
func (env *applicationEnv) reportWaits(node int, req *pb.ReportWaitsRequest) ([]string, error) {
	conn := env.dial(env.addresses()[node], auth.Identity{Role: auth.Participant, Name: req.GetParticipant()})
	defer conn.Close()
	resp, err := pb.NewCoordinatorClient(conn).ReportWaits(env.ctx(), req)
	return resp.GetVictims(), err
}

// deadlock reports that survivor waits for victim at bank, and victim for survivor at shop.
func (env *applicationEnv) deadlock(survivor, victim *testRun) {
	env.t.Helper()
	_, err := env.reportWaits(env.leader(), &pb.ReportWaitsRequest{Participant: "bank", Waits: []*pb.LockWait{survivor.waitsFor(victim, 1)}})
	env.must(err)
	victims, err := env.reportWaits(env.follower(), &pb.ReportWaitsRequest{Participant: "shop", Waits: []*pb.LockWait{victim.waitsFor(survivor, 2)}})
	if err != nil || !slices.Equal(victims, []string{victim.id}) {
		env.t.Fatalf("the victims are %q, %v; want %s", victims, err, victim.id)
	}
}

func TestReportWaits(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{nodes: 3})
		wantCause := func(r *testRun, failure pb.Report_Failure, participant string) {
			t.Helper()
			resp, err := env.coordinator(env.follower()).Release(env.ctx(), &pb.ReleaseRequest{Id: r.id, Run: r.run})
			if err != nil || resp.GetFailure() != failure || resp.GetParticipant() != participant {
				t.Errorf("the Release of %s says %v, %v; want %s at %q", r.id, resp, err, failure, participant)
			}
		}

		env.step("a victim learns its cause", func() {
			survivor, victim := env.begin("survivor"), env.begin("victim")
			env.wantNoLogEntries(func() { env.deadlock(survivor, victim) })
			wantCause(victim, pb.Report_DEADLOCK, "shop")
			wantCause(survivor, pb.Report_FAILURE_UNSPECIFIED, "")
			wantCause(env.begin("victim"), pb.Report_FAILURE_UNSPECIFIED, "")
			if n := env.metric(env.leader(), "concordat_deadlocks_total", "shop"); n != 1 {
				t.Errorf("the metric counts %v deadlocks", n)
			}
		})

		env.step("so does a run whose wait is overdue", func() {
			r := env.begin("overdue")
			_, err := env.reportWaits(0, &pb.ReportWaitsRequest{Participant: "bank", Waits: []*pb.LockWait{{RunKey: r.key(), Session: "7", Overdue: true}}})
			env.must(err)
			wantCause(r, pb.Report_LOCK_TIMEOUT, "bank")
		})

		env.step("limits", func() {
			send := func(req *pb.ReportWaitsRequest) error { return errorOf(env.reportWaits(env.follower(), req)) }
			full := &pb.ReportWaitsRequest{Participant: "bank"}
			for i := range 1000 {
				w := env.begin(fmt.Sprint(i)).waitsFor(env.begin("1"), 1)
				full.Waits = append(full.Waits, w)
			}
			env.must(send(full))

			full.Waits = append(full.Waits, full.GetWaits()[0])
			env.wantError(send(full), rpc.ReasonInvalidArgument, "waits")
			for _, session := range []string{"", strings.Repeat("x", 257)} {
				env.wantError(send(&pb.ReportWaitsRequest{Participant: "bank", Waits: []*pb.LockWait{{Session: session}}}), rpc.ReasonInvalidArgument, "session")
			}
			env.wantError(send(&pb.ReportWaitsRequest{Participant: "bank", ClusterId: "other"}), rpc.ReasonWrongCluster)
			env.wantError(send(&pb.ReportWaitsRequest{Participant: "unknown"}), rpc.ReasonParticipantUnknown)
		})
	})
}
