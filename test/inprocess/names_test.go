package inprocess

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
)

// wantName checks the last minute's commits, rollbacks and faults of a name, and their most frequent cause.
func (env *testEnv) wantName(name, want string) explain.NameStatistics {
	env.t.Helper()
	list, err := explain.ListNames(env.ctx(), env.client)
	env.must(err)
	i := slices.IndexFunc(list, func(n explain.NameStatistics) bool { return n.Name == name })
	if i < 0 {
		env.t.Fatalf("%q is not among %+v", name, list)
	}

	n := list[i]
	if got := strings.TrimSpace(fmt.Sprintln(n.Caller, n.Commits, n.Rollbacks, n.Faults, n.Cause, n.Dependency)); got != want {
		env.t.Errorf("%s has %q, want %q", name, got, want)
	}
	return n
}

func TestEachTransactionIsCountedOnceByName(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{nodes: 3})
		web := env.tenant("web", env.follower())

		env.step("a commit after a retry, even if its Submit is resent and its caller then reports a failure", func() {
			req := env.begin("web-1", "bank").request()
			req.Report = &pb.Report{
				Name: "checkout", Duration: durationpb.New(3 * time.Second), Retries: 1, Failure: pb.Report_DEADLOCK,
				Rejections: []*pb.Report_Count{{Name: "search", Count: 4}},
				Successes:  []*pb.Report_Count{{Name: "search", Count: 9}},
			}
			env.mustCommit(req)
			env.mustCommit(req)
			env.must(env.report(web, "web-1", &pb.Report{Name: "checkout", Failure: pb.Report_CLUSTER_ERROR}))

			if n := env.wantName("checkout", "operator/admin 1 0 0"); *n.P50Seconds < 2.7 || *n.P50Seconds > 3.3 {
				t.Errorf("the duration is %v s", *n.P50Seconds)
			}
			env.wantName("search", "operator/admin 9 0 4 CONCURRENCY_LIMIT")
		})
		env.step("a rollback, and a fault with the service that caused it", func() {
			calls := []*pb.Report_Call{{Service: "payments"}, {Service: "mail", Status: 200}}
			env.must(env.report(web, "web-2", &pb.Report{Name: "pay", Failure: pb.Report_APPLICATION_ERROR, Calls: calls}))
			elapse(time.Second)
			env.must(env.report(web, "web-3", &pb.Report{Name: "pay", Failure: pb.Report_UNAVAILABLE, Calls: calls}))
			env.wantName("pay", "client/web 0 1 1 UNAVAILABLE payments")
			env.wantInteractive(&pb.ListReportsRequest{Name: "pay", Caller: "client/web"},
				"web-3 ROLLED_BACK client/web UNAVAILABLE", "web-2 ROLLED_BACK client/web APPLICATION_ERROR")
			env.wantInteractive(&pb.ListReportsRequest{Name: "pay", Caller: "client/other"})
		})
		env.step("an application that gives up after its last call has failed", func() {
			for i, c := range []struct {
				failure pb.Report_Failure
				status  uint32
				want    string
			}{
				{pb.Report_APPLICATION_ERROR, 402, "0 1 0"},
				{pb.Report_APPLICATION_ERROR, 500, "0 0 1 SERVICE_ERROR payments"},
				{pb.Report_ROLLBACK_ONLY, 501, "0 0 1 SERVICE_ERROR payments"},
				{pb.Report_CANCELED, 0, "0 0 1 NO_ANSWER payments"},
				{pb.Report_CANCELED, 200, "0 1 0"},
			} {
				name := fmt.Sprint("web-last-", i)
				calls := []*pb.Report_Call{{Service: "mail", Status: 500}, {Service: "payments", Status: c.status}}
				env.must(env.report(web, name, &pb.Report{Name: name, Failure: c.failure, Calls: calls}))
				env.wantName(name, "client/web "+c.want)
			}
		})
		env.step("a service is not blamed for the missing receipt of one that it has called", func() {
			calls := []*pb.Report_Call{{Service: "ledger", Status: 500, Receipt: pb.Report_Call_MISSING_DOWNSTREAM}}
			env.must(env.report(web, "web-4", &pb.Report{Name: "post", Failure: pb.Report_MISSING_RECEIPT, Calls: calls}))
			env.wantName("post", "client/web 0 0 1 MISSING_RECEIPT")
		})
		env.step("submitted transactions, which may carry rejections", func() {
			req := request("plain-1", pb.Wait_COMPLETED, branch("seats", put("k", "v")))
			req.Report = &pb.Report{Rejections: []*pb.Report_Count{{Name: "(submitted)", Count: 2}}}
			env.mustCommit(req)
			env.mustAbort(request("plain-2", pb.Wait_COMPLETED, branch("seats", addMin("none", -1, 0))), pb.Reason_CONDITION, "seats")
			env.wantName("(submitted)", "operator/admin 1 1 2 CONCURRENCY_LIMIT")
		})
		env.step("an abandoned run, unless its caller was only slow", func() {
			env.await(appdb.RolledBack, env.begin("web-5").abandon("bank"))
			env.must(env.report(web, "web-5", &pb.Report{Name: "slow", Failure: pb.Report_RUN_TIMEOUT}))
			env.wantName("slow", "client/web 0 0 1 RUN_TIMEOUT")
			env.await(appdb.RolledBack, env.begin("web-6").abandon("bank"))
			env.await(appdb.RolledBack, env.begin("web-3").abandon("bank")) // it has been reported
			elapse(time.Minute + 2*time.Second)
			env.wantName("(abandoned)", "(unknown) 0 0 1 ABANDONED bank")
		})
		env.step("a busy name does not displace all commits of a rare one", func() {
			for i := range 120 {
				req := env.begin(fmt.Sprint("busy-", i), "bank").request()
				if req.Report = (&pb.Report{Name: "busy"}); i == 0 {
					req.Report.Name = "rare"
				}
				env.mustCommit(req)
			}
			env.wantInteractive(&pb.ListReportsRequest{Name: "rare"}, "busy-0 COMMITTED operator/admin")
		})
	})
}

func TestFailingNamesReachOnlyReaders(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		web := env.tenant("web", 0)
		for i := range 60 {
			calls := []*pb.Report_Call{{Service: "secret-service"}}
			env.must(env.report(web, fmt.Sprint("web-", i), &pb.Report{Name: "secret plan", Failure: pb.Report_UNAVAILABLE, Calls: calls}))
			elapse(time.Second)
		}

		_, err := env.client.SetGrant(env.ctx(), &pb.Grant{Identity: "client/other", IdPrefix: "other-", Participants: []string{"*"}})
		env.must(err)
		for identity, mayRead := range map[auth.Identity]bool{
			auth.Viewer.Named("ann"): true, auth.Client.Named("other"): false, auth.Backup.Named("job"): false, auth.Participant.Named("bank"): false,
		} {
			conn := env.dial(env.members[0].address, identity)
			defer conn.Close()

			status, err := pb.NewClusterClient(conn).Status(env.ctx(), &pb.StatusRequest{})
			env.must(err)
			alerts, _ := pb.NewClusterClient(conn).ListAlerts(env.ctx(), &pb.ListAlertsRequest{}) // some roles may not call it
			names, err := pb.NewInspectionClient(conn).NameStatistics(env.ctx(), &pb.NameStatisticsRequest{})
			if !mayRead {
				env.wantError(err, rpc.ReasonPermissionDenied)
			}

			if strings.Contains(status.String(), "secret") || identity.Name == "other" && strings.Contains(alerts.String(), "client/web") {
				t.Errorf("%s gets %v and %v", identity, status, alerts)
			}
			for _, response := range []fmt.Stringer{alerts, names} {
				if strings.Contains(response.String(), "secret") != mayRead {
					t.Errorf("%s gets %v", identity, response)
				}
			}
		}
	})
}
