package inprocess

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

func (env *testEnv) report(caller pb.CoordinatorClient, id string, report *pb.Report) error {
	_, err := caller.Report(env.ctx(), &pb.ReportRequest{Id: id, Report: report})
	return err
}

func (env *testEnv) wantInteractive(req *pb.ListReportsRequest, want ...string) {
	env.t.Helper()
	env.awaitFinished()
	list, _, err := explain.ListInteractive(env.ctx(), env.client, req)
	var got []string
	for _, i := range list {
		got = append(got, strings.TrimSpace(fmt.Sprintln(i.ID, i.State, i.Caller, i.Failure, i.Participant)))
	}
	if err != nil || !slices.Equal(got, want) {
		env.t.Errorf("%v lists %q, %v; want %q", req, got, err, want)
	}
}

func TestReports(t *testing.T) {
	testgroup.Race(t)
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{nodes: 3})
		web := env.tenant("web", env.follower())
		deadlock := &pb.Report{Name: "checkout", Retries: 1, Failure: pb.Report_DEADLOCK, Participant: "shop"}
		reporting := func(req *pb.SubmitRequest, report *pb.Report) *pb.SubmitRequest {
			elapse(time.Second)
			req.Report = report
			return req
		}
		elapse(time.Second)

		env.step("rollbacks, retries and aborts are listed once, newest first", func() {
			env.wantNoLogEntries(func() { env.must(env.report(web, "web-1", deadlock)) })
			cured := env.begin("web-2", "bank")
			env.mustCommit(reporting(cured.request(), deadlock))
			env.mustCommit(reporting(cured.request(), &pb.Report{Retries: 7}))
			env.mustCommit(reporting(env.begin("web-3", "bank").request(), &pb.Report{}))
			env.mustAbort(reporting(env.begin("web-4").request(branch("seats", addMin("none", -1, 0))), deadlock), pb.Reason_CONDITION, "seats")

			env.wantInteractive(&pb.ListReportsRequest{Failed: true},
				"web-4 ABORTED operator/admin CONDITION seats", "web-2 COMMITTED operator/admin DEADLOCK shop", "web-1 ROLLED_BACK client/web DEADLOCK shop")
			env.wantInteractive(&pb.ListReportsRequest{Participant: "bank", Limit: 1}, "web-3 COMMITTED operator/admin")
			stats, err := env.client.Statistics(env.ctx(), env.members[env.leader()].address)
			if stats.GetRollbacks()["DEADLOCK"] != 1 || stats.GetRetried() != 1 {
				t.Errorf("%v, %v", stats, err)
			}
		})
		env.step("a report cannot contradict the log, whichever comes first", func() {
			env.must(env.report(web, "web-3", deadlock))
			env.wantInteractive(&pb.ListReportsRequest{Id: "web-3"}, "web-3 COMMITTED operator/admin")
			env.mustCommit(reporting(env.begin("web-1", "bank").request(), nil))
			env.wantInteractive(&pb.ListReportsRequest{Id: "web-1"}, "web-1 COMMITTED operator/admin", "web-1 COMMITTED client/web DEADLOCK shop")
		})
		env.step("each kind of failure has its own advice", func() {
			advice := map[string]bool{}
			for kind, name := range pb.Report_Failure_name {
				if pb.Report_Failure(kind) == pb.Report_ABANDONED {
					continue // no caller can report it
				}
				env.must(env.report(web, "web-"+name, &pb.Report{Failure: pb.Report_Failure(kind)}))
				e, err := explain.Transaction(env.ctx(), env.client, "web-"+name, true)
				if err != nil || e.State != explain.RolledBack || advice[e.Advice[0].Text] {
					t.Fatalf("%s is explained as %+v, %v", name, e, err)
				}
				advice[e.Advice[0].Text] = true
				if pb.Report_Failure(kind) == pb.Report_ROLLBACK_ONLY && !strings.Contains(e.Advice[0].Text, "set_rollback_only") {
					t.Errorf("the advice omits the most likely cause: %s", e.Advice[0].Text)
				}
			}
		})
	})
}

// A report names no databases. The leader knows them from the receipts in the Submit or the Release.
func TestReportsNameTheirDatabases(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		caller := env.coordinator(0)
		declined := &pb.Report{Failure: pb.Report_APPLICATION_ERROR}
		release := func(id string, participants ...string) {
			run := env.begin(id, participants...).request()
			_, err := caller.Release(env.ctx(), &pb.ReleaseRequest{Id: id, Run: run.GetRun(), Since: run.Since, Receipts: run.GetReceipts()})
			env.must(err)
		}
		want := func(id, summary string, participants ...string) {
			t.Helper()
			e, err := explain.Transaction(env.ctx(), env.client, id, false)
			env.must(err)
			if !slices.Equal(e.Interactive.Participants, participants) || !strings.HasSuffix(e.Summary, summary) {
				t.Errorf("%s has the participants %q and the summary %q; want %q and %q", id, e.Interactive.Participants, e.Summary, participants, summary)
			}
		}

		env.step("a commit has those of its branches", func() {
			req := env.begin("committed", "shop", "bank").request()
			req.Report = &pb.Report{}
			env.mustCommit(req)
			want("committed", "", "bank", "shop")
		})
		env.step("a rollback has those of its own Release, and the one at which it failed", func() {
			release("declined", "shop", "bank")
			release("deadlock", "shop")
			env.must(env.report(caller, "declined", declined))
			env.must(env.report(caller, "deadlock", &pb.Report{Failure: pb.Report_DEADLOCK, Participant: "bank"}))
			env.must(env.report(caller, "unprepared", declined))

			want("declined", "the application returned an error, so the transaction rolled back. The work prepared in bank, shop was undone.", "bank", "shop")
			want("deadlock", "a deadlock occurred at bank, so the transaction rolled back. The work prepared in shop was undone.", "bank", "shop")
			want("unprepared", "the application returned an error, so the transaction rolled back.")
		})
		env.step("the Release of another caller does not count", func() {
			release("web-1", "bank")
			env.must(env.report(env.tenant("web", 0), "web-1", declined))
			want("web-1", "the application returned an error, so the transaction rolled back.")
		})
	})
}

func TestReportedCallsAreBounded(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		hostile := &pb.Report_Call{Service: "\x1b[2J " + strings.Repeat("é", 500), Status: 409, Duration: durationpb.New(-time.Second), Receipt: 99}
		calls := append(slices.Repeat([]*pb.Report_Call{{Service: "payments", Status: 200}}, 19), hostile)
		env.must(env.report(env.tenant("web", 0), "web-1", &pb.Report{Calls: calls, OmittedCalls: 1}))

		e, err := explain.Transaction(env.ctx(), env.client, "web-1", true)
		env.must(err)
		want := explain.Call{Service: "?[2J" + strings.Repeat("?", 60), Status: 409}
		if got := e.Interactive; len(got.Calls) != 16 || got.OmittedCalls != 5 || got.Calls[15] != want {
			t.Errorf("the leader has kept %+v", got)
		}
	})
}

func TestMissingReceiptIsBlamedOnTheRightService(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		for id, test := range map[string]struct {
			call            *pb.Report_Call
			summary, advice string
		}{
			"direct": {
				&pb.Report_Call{Service: "balances:8080", Status: 200, Receipt: pb.Report_Call_MISSING},
				"The service balances:8080 answered 200 without a receipt.", "The service balances:8080 did not take part",
			},
			"nested": {
				&pb.Report_Call{Service: "ledger", Status: 500, Receipt: pb.Report_Call_MISSING_DOWNSTREAM},
				"The service ledger answered 500, because a service downstream of it returned no receipt.", "The service ledger took part",
			},
		} {
			calls := []*pb.Report_Call{{Service: "before", Status: 404}, test.call, {Service: "after", Status: 404}}
			env.must(env.report(env.coordinator(0), id, &pb.Report{Failure: pb.Report_MISSING_RECEIPT, Calls: calls}))

			e, err := explain.Transaction(env.ctx(), env.client, id, false)
			env.must(err)
			if !strings.HasSuffix(e.Summary, test.summary) || len(e.Advice) != 1 || !strings.HasPrefix(e.Advice[0].Text, test.advice) {
				t.Errorf("a %s call has the summary %q and the advice %+v", id, e.Summary, e.Advice)
			}
		}
	})
}

// A caller that dies sends no report.
func TestAbandonedRunsAreListed(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		web := env.tenant("web", 0)
		failed := &pb.ListReportsRequest{Failed: true}

		env.step("a run is listed once, however many branches it has left", func() {
			r := env.begin("web-1")
			env.await(appdb.RolledBack, r.abandon("bank"), r.abandon("bank"))
			env.await(appdb.RolledBack, r.abandon("shop"))
			env.wantInteractive(failed, "web-1 ROLLED_BACK  ABANDONED bank")

			e, err := explain.Transaction(env.ctx(), env.client, "web-1", true)
			if err != nil || e.State != explain.RolledBack || !strings.Contains(e.Advice[0].Text, "crashed") {
				t.Errorf("it is explained as %+v, %v", e, err)
			}
		})
		env.step("the report of a caller that was only slow replaces the entry", func() {
			elapse(time.Second)
			env.must(env.report(web, "web-1", &pb.Report{Failure: pb.Report_RUN_TIMEOUT}))
			env.wantInteractive(failed, "web-1 ROLLED_BACK client/web RUN_TIMEOUT")
		})
		env.step("a caller cannot say that a run was abandoned", func() {
			env.must(env.report(web, "web-2", &pb.Report{Failure: pb.Report_ABANDONED}))
			env.wantInteractive(&pb.ListReportsRequest{Id: "web-2"}, "web-2 ROLLED_BACK client/web")
		})
	})
}

func TestOutage(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		honest := env.coordinator(0) // operator/admin, like mustCommit
		other := env.tenant("other", 0)

		ids := 0
		newID := func(prefix string) string { ids++; return fmt.Sprint(prefix, "-", ids) }
		fail := func(failure pb.Report_Failure) {
			env.must(env.report(honest, newID("shop"), &pb.Report{Failure: failure, Participant: "bank"}))
		}
		commit := func() {
			req := env.begin(newID("shop"), "bank").request()
			req.Report = &pb.Report{}
			env.mustCommit(req)
		}
		forAMinute := func(work func()) {
			for range 20 {
				work()
				elapse(3 * time.Second)
			}
		}
		wantSummary := func(want string) {
			t.Helper()
			if got := env.alert("outage", "").GetSummary() + env.alert("outage", "bank").GetSummary(); got != want {
				t.Fatalf("the alert says %q, want %q", got, want)
			}
		}

		env.step("what the application has decided is no fault, even if nothing commits", func() {
			forAMinute(func() { fail(pb.Report_APPLICATION_ERROR); fail(pb.Report_ROLLBACK_ONLY); fail(pb.Report_CANCELED) })
			wantSummary("")
		})
		env.step("faults among as many commits are no outage, and neither is one burst", func() {
			forAMinute(func() { fail(pb.Report_UNAVAILABLE); commit() })
			for range 100 {
				fail(pb.Report_UNAVAILABLE)
			}
			elapse(time.Minute)
			wantSummary("")
			forAMinute(commit)
		})
		env.step("a few declined payments do not hide an outage", func() {
			forAMinute(func() {
				fail(pb.Report_UNAVAILABLE)
				fail(pb.Report_UNAVAILABLE)
				fail(pb.Report_UNAVAILABLE)
				fail(pb.Report_APPLICATION_ERROR)
			})
			wantSummary(`most transactions of operator/admin fail: 60 faults in 80 transactions, most recently UNAVAILABLE at "bank"`)
		})
		env.step("commits end it", func() {
			forAMinute(commit)
			forAMinute(commit)
			wantSummary("")
		})
		env.step("a caller's reports count only against itself, and the commits of another do not hide them", func() {
			forAMinute(func() {
				env.must(env.report(other, newID("other"), &pb.Report{Name: "client/innocent", Failure: pb.Report_RUN_TIMEOUT}))
				commit()
				commit()
			})
			wantSummary("most transactions of client/other fail: 20 faults in 20 transactions, most recently RUN_TIMEOUT in the caller")
		})
		env.step("silence ends it", func() {
			elapse(5 * time.Minute)
			wantSummary("")
		})
		env.step("callers that keep dying are an outage too", func() {
			forAMinute(func() { env.await(appdb.RolledBack, env.begin(newID("shop")).abandon("bank")) })
			elapse(time.Minute + 2*time.Second) // they may only be slow
			wantSummary(`callers abandon most of their transactions at bank: 20 faults in 20 transactions, most recently ABANDONED at "bank"`)
			forAMinute(commit)
			elapse(time.Second)
			wantSummary("")
		})
	})
}

func TestHostileReports(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		greedy, modest := env.tenant("greedy", 0), env.tenant("modest", 0)
		hostile := &pb.Report{
			Name: strings.Repeat("é", 1000) + "\x1b\n\u202e", Duration: durationpb.New(-time.Second), Failure: 99, Participant: "\x1b[2J",
		}
		cleaned := &pb.Report{Name: "…" + strings.Repeat("é", 96) + "\uFFFD\uFFFD\uFFFD"}

		req := env.begin("commits", "bank").request()
		req.Report = hostile
		env.mustCommit(req)

		env.must(env.report(modest, "modest-1", nil))
		env.wantError(env.report(greedy, "modest-1", hostile), rpc.ReasonPermissionDenied)
		for i := range 300 {
			elapse(time.Millisecond)
			env.must(env.report(greedy, fmt.Sprint("greedy-", i), hostile))
		}

		resp, err := greedy.ListReports(env.ctx(), &pb.ListReportsRequest{Limit: 1000})
		env.must(err)
		if list := resp.GetTransactions(); len(list) != 250 || list[0].GetId() != "greedy-299" || !proto.Equal(list[0].GetReport(), cleaned) {
			t.Errorf("the client sees %d reports, first %v", len(list), list[0])
		}
		env.wantInteractive(&pb.ListReportsRequest{Id: "modest-1"}, "modest-1 ROLLED_BACK client/modest")
	})
}
