package inprocess

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// rowsOf returns the rows of an id in a list of recent transactions.
func (env *testEnv) rowsOf(id string, req *pb.ListReportsRequest) (rows []explain.Row) {
	env.t.Helper()
	list, _, err := explain.ListInteractive(env.ctx(), env.client, req)
	env.must(err)
	for _, i := range list {
		if i.ID == id {
			rows = append(rows, i.Row())
		}
	}
	return rows
}

func (env *testEnv) explanation(id string) *explain.Explanation {
	env.t.Helper()
	e, err := explain.Transaction(env.ctx(), env.client, id, false)
	env.must(err)
	return e
}

func named(name string, req *pb.SubmitRequest) *pb.SubmitRequest {
	req.Name, req.Timeout = name, durationpb.New(time.Minute)
	return req
}

func TestSubmittedTransactionsAreVisible(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{nodes: 3}, "seats", "payments")
		book := func(name, id string) *pb.SubmitRequest {
			return named(name, request(id, pb.Wait_COMPLETED, branch("seats", add(id, 1)), branch("payments", add(id, 1))))
		}

		for _, name := range []string{"book a seat", ""} {
			shown, id := name, "named"
			if name == "" {
				shown, id = "(submitted)", "unnamed"
			}

			env.step(id+": a slow vote", func() {
				env.mustCommit(book(name, id+"-fast"))
				vote := env.participants["payments"].hold(prepare, nil)
				end := env.submitAsync(book(name, id))
				env.waitUntil("payments is asked", vote.occupied)
				elapse(4 * time.Second)
				vote.release()
				env.awaitOutcome(end, pb.Outcome_COMMIT)
				elapse(time.Second)

				slow := &pb.ListReportsRequest{Name: shown, MinDuration: durationpb.New(3 * time.Second)}
				if rows := env.rowsOf(id, slow); len(rows) != 1 || rows[0].Name != name || len(env.rowsOf(id+"-fast", slow)) > 0 {
					t.Errorf("its rows are %+v, or the fast one is listed too", rows)
				}
				e := env.explanation(id)
				if advice := fmt.Sprint(e.Advice); !strings.Contains(e.Summary, "waiting for the vote of payments") || strings.Contains(advice, "No action") || e.Name != name {
					t.Errorf("%q has the summary %q and the advice %s", e.Name, e.Summary, advice)
				}
				if fast := env.explanation(id + "-fast"); fast.Summary != "COMMITTED everywhere." {
					t.Errorf("the fast one has the summary %q", fast.Summary)
				}
				if env.logs.count("info", "committed slowly", `"txn":"`+id+`"`, `"name":"`+shown+`"`, `"slow_voter":"payments"`) != 1 {
					t.Error("it is not logged once with its slow voter")
				}
			})
			env.step(id+": a fault, which declines do not displace", func() {
				env.mustAbort(named(name, request(id+"-invalid", pb.Wait_COMPLETED, &pb.Branch{Participant: "seats", Payload: []byte(`7`)})), pb.Reason_INVALID, "seats")
				for range 260 {
					env.mustAbort(&pb.SubmitRequest{Name: "sold out", Branches: []*pb.Branch{branch("seats", addMin("none", -1, 0))}}, pb.Reason_CONDITION, "seats")
				}

				if rows := env.rowsOf(id+"-invalid", &pb.ListReportsRequest{Failed: true, Name: shown}); len(rows) != 1 || rows[0].Cause != "INVALID at seats" {
					t.Errorf("its rows are %+v", rows)
				}
				env.wantName(shown, "operator/admin 2 0 1 INVALID seats")
				if list, err := env.client.List(env.ctx(), &pb.ListRequest{Name: shown}); len(list.GetTransactions()) != 3 {
					t.Errorf("the log has %v, %v", list, err)
				}
			})
		}
		env.step("a wait for the lock of a transaction that waits for a vote", func() {
			vote := env.participants["payments"].hold(prepare, nil)
			holder := env.submitAsync(book("", "holder"))
			env.waitUntil("the holder has its lock", func() bool { return env.participants["seats"].held() == 1 })
			waiter := env.submitAsync(named("", request("waiter", pb.Wait_COMPLETED, branch("seats", add("holder", 1)))))
			elapse(4 * time.Second)
			vote.release()
			env.awaitOutcome(holder, pb.Outcome_COMMIT)
			env.awaitOutcome(waiter, pb.Outcome_COMMIT)

			e := env.explanation("waiter")
			if !strings.Contains(e.Summary, "waiting for locks at seats") || e.Interactive.Retries == 0 || len(env.rowsOf("waiter", &pb.ListReportsRequest{Failed: true})) != 1 {
				t.Errorf("it has the summary %q and %d retries, or is not listed as retried", e.Summary, e.Interactive.Retries)
			}
		})
		env.step("a list of interactive transactions has none of them", func() { env.wantInteractive(&pb.ListReportsRequest{Interactive: true}) })
	})
}

func TestEveryListShowsThePresentState(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name, held, waiting, finished string
		op                            string
		givesUp, failsOver            bool
	}{
		{name: "commit", held: commit, waiting: "COMMITTING", finished: "COMMITTED", op: add("x", 1)},
		{name: "abort", held: rollback, waiting: "ABORTING", finished: "ABORTED", op: addMin("x", -1, 0)},
		{name: "given up", held: commit, waiting: "COMMITTING", finished: "COMMITTED!", op: add("x", 1), givesUp: true},
		{name: "failover", held: commit, waiting: "COMMITTING", finished: "COMMITTED", op: add("x", 1), failsOver: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			inVirtualTime(t, func(t *testing.T) {
				env := newEnv(t, options{nodes: 3}, "seats", "payments")
				filters := []*pb.ListReportsRequest{{}, {Id: "t"}, {Name: "book"}, {Participant: "payments"}, {MinDuration: durationpb.New(10 * time.Second)}}
				if c.held == rollback {
					filters = append(filters, &pb.ListReportsRequest{Failed: true})
				}
				want := func(state string, waiting ...string) {
					t.Helper()
					page, err := env.client.List(env.ctx(), &pb.ListRequest{})
					env.must(err)
					logged := explain.RowOf(page.GetTransactions()[0])
					if logged.StateText() != state || !slices.Equal(logged.Waiting, waiting) {
						t.Errorf("the log has %+v, want %s", logged, state)
					}
					for _, filter := range filters {
						rows := env.rowsOf("t", filter)
						if len(rows) != 1 || rows[0].StateText() != state || !slices.Equal(rows[0].Waiting, waiting) || rows[0].Reason != logged.Reason {
							t.Errorf("{%v} has %+v, and the log %+v", filter, rows, logged)
						}
					}
				}

				vote, delivery := env.participants["seats"].hold(prepare, nil), env.participants["payments"].hold(c.held, nil)
				end := env.submitAsync(named("book", request("t", pb.Wait_DECIDED, branch("payments", add("x", 1)), branch("seats", c.op))))
				env.waitUntil("payments has prepared", func() bool { return env.participants["payments"].held() == 1 })
				for i := range env.members { // or it would ask for the outcome
					env.participants["payments"].setLinkTo(i, refuse)
				}
				vote.release()
				env.must((<-end).err)
				elapse(15 * time.Second)
				want(c.waiting, "payments")

				if c.failsOver {
					env.crashLeader()
					env.leader()
					elapse(15 * time.Second)
				}
				if c.givesUp {
					_, err := env.client.Resolve(env.ctx(), &pb.ResolveRequest{Id: "t", GiveUp: []string{"payments"}})
					env.must(err)
				} else {
					delivery.release()
				}
				env.awaitFinished()
				want(c.finished)

				parts := env.explanation("t").Interactive.Time
				if text := parts[len(parts)-1].Text; strings.HasSuffix(text, "the decision to payments") == c.givesUp {
					t.Errorf("its time ends with %q", text)
				}
			})
		})
	}
}

func TestErrorNameTravelsWithTheFailure(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newApplicationEnv(t, options{})
		failed := []*pb.Report_Call{{Service: "orders", Status: 500}}

		for i, c := range []struct {
			errorName string
			failure   pb.Report_Failure
			calls     []*pb.Report_Call
			want      string
		}{
			{"cannot-prepare", pb.Report_ROLLBACK_ONLY, failed, "fault SERVICE_ERROR at orders [cannot-prepare]"},
			{"transaction-control", pb.Report_ROLLBACK_ONLY, nil, "fault ROLLBACK_ONLY [transaction-control]"},
			{"set-rollback-only", pb.Report_ROLLBACK_ONLY, nil, "rollback ROLLBACK_ONLY [set-rollback-only]"},
			{"lock-timeout", pb.Report_LOCK_TIMEOUT, nil, "fault LOCK_TIMEOUT"},
			{strings.Repeat("a", 48), pb.Report_OTHER_CONFLICT, nil, "fault OTHER_CONFLICT [" + strings.Repeat("a", 48) + "]"},
			{strings.Repeat("a", 49), pb.Report_OTHER_CONFLICT, nil, "fault OTHER_CONFLICT"},
			{"ann@example.com", pb.Report_OTHER_CONFLICT, nil, "fault OTHER_CONFLICT"},
			{"a\n", pb.Report_OTHER_CONFLICT, nil, "fault OTHER_CONFLICT"},
		} {
			id := fmt.Sprint("t", i)
			env.must(env.report(env.coordinator(0), id, &pb.Report{Name: id, Failure: c.failure, ErrorName: &c.errorName, Calls: c.calls}))
			elapse(time.Second)

			e := env.explanation(id)
			if got := fmt.Sprint(e.Ending.Result, " ", env.rowsOf(id, &pb.ListReportsRequest{Failed: true})[0].Cause); got != c.want {
				t.Errorf("%q is listed as %q, want %q", c.errorName, got, c.want)
			}
			if name := e.Ending.ErrorName; name != "" {
				line := []string{`"txn":"` + id + `"`, `"error_name":"` + name + `"`}
				if !strings.HasSuffix(e.Advice[0].Text, "errors.md#"+name) || env.logs.count("info", line...)+env.logs.count("warn", line...) != 1 {
					t.Errorf("%s has the advice %q, or is not logged", name, e.Advice[0].Text)
				}
			}

			names, err := explain.ListNames(env.ctx(), env.client)
			env.must(err)
			n := names[slices.IndexFunc(names, func(n explain.NameStatistics) bool { return n.Name == id })]
			if cause, isFault := strings.CutPrefix(c.want, "fault "); isFault && n.CauseText() != cause {
				t.Errorf("the statistics have %q, want %q", n.CauseText(), cause)
			}
		}

		env.step("ever new names add no series", func() {
			for i := range 100 {
				env.must(env.report(env.coordinator(0), "many", &pb.Report{Name: "many", Failure: pb.Report_DEADLOCK, ErrorName: new(fmt.Sprint("e", i))}))
			}
			if n := env.wantName("many", "operator/admin 0 0 100 DEADLOCK"); n.ErrorName != "e99" {
				t.Errorf("the statistics have the name %q", n.ErrorName)
			}
		})
	})
}
