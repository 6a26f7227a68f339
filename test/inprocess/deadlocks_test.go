package inprocess

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/internal/explain"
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

// check sends the Check with which a caller begins a run of a chosen id.
func (r *testRun) check(caller pb.CoordinatorClient) *testRun {
	r.env.t.Helper()
	r.env.must(errorOf(caller.Check(r.env.ctx(), &pb.CheckRequest{Id: r.id, Run: r.run})))
	return r
}

// wantSummary checks how the summary of an id ends.
func (env *testEnv) wantSummary(id, end string) *explain.Explanation {
	env.t.Helper()
	e, err := explain.Transaction(env.ctx(), env.client, id, false)
	env.must(err)
	if !strings.HasSuffix(e.Summary, end) {
		env.t.Errorf("the summary of %s is %q, want it to end with %q", id, e.Summary, end)
	}
	return e
}

func TestAVictimsExplanationNamesTheOtherTransaction(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{nodes: 3})
		operator := env.coordinator(env.leader())
		deadlocked := &pb.Report{Failure: pb.Report_DEADLOCK, Participant: "shop", Retries: 1}
		fail := func(caller pb.CoordinatorClient, r *testRun, report *pb.Report) {
			env.must(errorOf(caller.Release(env.ctx(), &pb.ReleaseRequest{Id: r.id, Run: r.run})))
			env.must(env.report(caller, r.id, report))
		}

		env.step("from its Submit, for longer than the leader remembers victims", func() {
			survivor, victim := env.begin("submitted", "bank"), env.begin("first")
			env.deadlock(survivor, victim)
			fail(operator, victim, deadlocked)
			env.wantSummary("first", fmt.Sprintf("It waited at shop for the run with the key %012x, which waited for it at bank.", survivor.key()))
			env.must(survivor.submit())
			elapse(2 * time.Minute)
			env.wantSummary("first", "It waited at shop for transaction submitted, which waited for it at bank.")
		})

		env.step("not for a later deadlock of the same id, which a database has resolved", func() {
			env.must(env.report(operator, "first", deadlocked))
			env.wantSummary("first", "so the transaction rolled back.")
		})

		env.step("from its Check, when the victim has committed after a retry", func() {
			survivor, victim := env.begin("checked").check(operator), env.begin("second")
			env.deadlock(survivor, victim)
			victim.release(pb.Outcome_ABORT)
			retry := env.begin("second", "bank").request()
			retry.Report = deadlocked
			env.mustCommit(retry)
			env.wantSummary("second", "a deadlock occurred at shop. It waited at shop for transaction checked, which waited for it at bank.")
		})

		env.step("from its Release, after a lock timeout", func() {
			holder, waiter := env.begin("released"), env.begin("third")
			wait := waiter.waitsFor(holder, 1)
			wait.Overdue = true
			env.must(errorOf(env.reportWaits(0, &pb.ReportWaitsRequest{Participant: "bank", Waits: []*pb.LockWait{wait}})))
			fail(operator, waiter, &pb.Report{Failure: pb.Report_LOCK_TIMEOUT, Participant: "bank"})
			holder.release(pb.Outcome_ABORT)
			env.wantSummary("third", "It waited for transaction released at bank.")
		})

		env.step("a client learns only its own ids and databases", func() {
			web := pb.NewCoordinatorClient(env.grant(&pb.Grant{Identity: "client/web", IdPrefix: "web-", Participants: []string{"bank"}}))
			for i, other := range []string{"web-other", "secret"} {
				survivor, victim := env.begin(other).check(operator), env.begin(fmt.Sprint("web-", i))
				env.deadlock(survivor, victim)
				released, err := web.Release(env.ctx(), &pb.ReleaseRequest{Id: victim.id, Run: victim.run})
				if err != nil || released.GetFailure() != pb.Report_DEADLOCK || released.GetParticipant() != "" {
					t.Errorf("the Release says %v, %v", released, err)
				}
				env.must(env.report(web, victim.id, deadlocked))

				want := &pb.EndedWait{Holder: &pb.EndedWait_Other{}, Waiter: &pb.EndedWait_Other{Participant: "bank"}}
				if other != "secret" {
					want.Holder.Id, want.Holder.RunKey, want.Waiter.Id, want.Waiter.RunKey = other, survivor.key(), other, survivor.key()
				}
				list, err := web.ListReports(env.ctx(), &pb.ListReportsRequest{Id: victim.id})
				if err != nil || !proto.Equal(list.GetTransactions()[0].GetEndedWait(), want) {
					t.Errorf("the client sees %v, %v; want %v", list, err, want)
				}
			}
		})
	})
}
