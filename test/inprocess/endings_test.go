package inprocess

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
)

// An agent finds the branch before the caller notices its timeout.
func TestTimeoutIsNoCrash(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		web := env.tenant("web", 0)
		for i := range 40 {
			id := fmt.Sprint("web-", i)
			env.await(appdb.RolledBack, env.begin(id).abandon("bank"))
			elapse(3 * time.Second)
			env.must(env.report(web, id, &pb.Report{Name: "buy", Failure: pb.Report_RUN_TIMEOUT}))
		}

		// This caller's Submit came too late, so it releases the run and retries under another id.
		late := env.begin("web-late")
		env.await(appdb.RolledBack, late.abandon("bank"))
		_, err := web.Release(env.ctx(), &pb.ReleaseRequest{Id: "web-late", Run: late.request().GetRun()})
		env.must(err)
		elapse(2 * time.Minute)

		names, err := explain.ListNames(env.ctx(), env.client)
		if err != nil || len(names) != 1 || names[0].Name != "buy" || !names[0].Failing {
			t.Errorf("the statistics are %+v, %v", names, err)
		}
		if a := env.alert("outage", "bank"); a != nil || env.alert("outage", "").GetCaller() != "client/web" {
			t.Errorf("the outages are %v and %v", a, env.alert("outage", ""))
		}
		env.wantInteractive(&pb.ListReportsRequest{Name: "(abandoned)"})
		if timeouts, crashes := env.logs.count("warn", "RUN_TIMEOUT", `"txn"`), env.logs.count("warn", "ABANDONED"); timeouts != 40 || crashes != 0 {
			t.Errorf("the log has %d timeouts and %d abandoned runs", timeouts, crashes)
		}
	})
}

func TestSlowCommitExplainsItself(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		s := func(n time.Duration) *durationpb.Duration { return durationpb.New(n * time.Second) }
		commit := func(id string, report *pb.Report) {
			req := env.begin(id, "bank").request()
			req.Report = report
			env.mustCommit(req)
		}
		calls := []*pb.Report_Call{{Service: "mail", Status: 500, Duration: s(1)}, {Service: "tickets", Status: 201, Duration: s(3)}}

		for _, c := range []struct {
			id              string
			report          *pb.Report
			summary, advice string
		}{
			{"calls", &pb.Report{Duration: s(4), Calls: calls, Timing: &pb.Report_Timing{LastRun: s(4), InCalls: s(3)}}, "3s was spent in calls", "service was tickets"},
			{"own", &pb.Report{Duration: s(9), Calls: calls, Timing: &pb.Report_Timing{LastRun: s(9), InCalls: s(4)}}, "5s was spent in the caller's own code", "SQL"},
			{"waiting", &pb.Report{Duration: s(5), Timing: &pb.Report_Timing{Waited: s(4), LastRun: s(1)}}, "4s was spent waiting to begin", "no leader"},
			{
				"retried", &pb.Report{Duration: s(7), Retries: 1, Failure: pb.Report_LOCK_TIMEOUT, Timing: &pb.Report_Timing{Waited: s(1), LastRun: s(1)}},
				"5s was spent in earlier runs", "waited too long for a lock",
			},
			{"older-library", &pb.Report{Duration: s(2)}, "2s was spent in the caller and its calls", "older libraries"},
			{"absurd", &pb.Report{Duration: s(2), Timing: &pb.Report_Timing{Waited: s(-1), LastRun: s(50), InCalls: s(90)}}, "2s was spent in calls", "network"},
		} {
			commit(c.id, c.report)
			elapse(time.Second)
			e, err := explain.Transaction(env.ctx(), env.client, c.id, false)
			env.must(err)
			if advice := fmt.Sprint(e.Advice); !strings.Contains(e.Summary, c.summary) || !strings.Contains(advice, c.advice) || strings.Contains(advice, "No action") {
				t.Errorf("%s has the summary %q and the advice %s", c.id, e.Summary, advice)
			}
			if len(e.Interactive.Calls) != len(c.report.GetCalls()) || env.logs.count("info", "committed slowly", `"txn":"`+c.id+`"`) != 1 {
				t.Errorf("%s has the calls %v, or is not logged once", c.id, e.Interactive.Calls)
			}
		}

		env.step("fast commits do not displace slow ones, and are not logged", func() {
			for i := range 120 {
				commit(fmt.Sprint("fast-", i), &pb.Report{Duration: durationpb.New(time.Millisecond)})
			}
			env.wantInteractive(&pb.ListReportsRequest{MinDuration: s(5)},
				"retried COMMITTED operator/admin LOCK_TIMEOUT", "waiting COMMITTED operator/admin", "own COMMITTED operator/admin")
			if n := env.logs.count("info", `"txn":"fast-`); n != 0 {
				t.Errorf("%d are logged", n)
			}
		})
		env.step("a negative duration is refused", func() {
			_, err := env.client.ListReports(env.ctx(), &pb.ListReportsRequest{MinDuration: s(-1)})
			env.wantError(err, rpc.ReasonInvalidArgument)
		})
	})
}

func TestLogHasNoMessageOrPayload(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		env.mustAbort(request("declined", pb.Wait_COMPLETED, branch("seats", addMin("secret", -1, 0))), pb.Reason_CONDITION, "seats")
		elapse(time.Second)
		if env.logs.count("info", "transaction rolled back", `"txn":"declined"`, `"cause":"CONDITION"`) != 1 || env.logs.count("info", "secret") != 0 {
			t.Error("the abort is not logged once, or its line has the key")
		}
	})
}
