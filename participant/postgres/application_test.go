package postgres

import (
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

// app is a connection of an application. It sends the statements of docs/design/libraries/branch.md.
type app struct {
	t    testing.TB
	conn *pgx.Conn
}

// newApp connects as a new role that may write to counts and has no other privileges. granted lets the agent settle its branches.
func (b *fixture) newApp(granted bool) (_ app, role string) {
	role = "app" + strings.ToLower(rand.Text())
	admin := connect(b.t, server.AdminDSN(b.name))
	do(b.t, admin, fmt.Sprintf("CREATE ROLE %s LOGIN PASSWORD '%s'", role, server.Password()), "GRANT ALL ON counts TO "+role)
	if granted {
		do(b.t, admin, "GRANT "+role+" TO "+b.name, "CALL concordat.add_app_users('{"+role+"}')")
	}
	return app{b.t, connect(b.t, server.DSN(role, b.name))}, role
}

func newRun() string { return "t:" + rand.Text()[:15] }

func sqlBegin(run string, independent bool) string {
	return fmt.Sprintf("CALL concordat.begin_branch('%s', 60000, 2500, %t, NULL, 5)", run, independent)
}

func sqlAdd(key string) string {
	return "INSERT INTO counts VALUES ('" + key + "', 1) ON CONFLICT (key) DO UPDATE SET n = counts.n + 1"
}

const sqlName = "SELECT concordat.name_branch(false)"

func sqlMark(named string) string { return "CALL concordat.mark_branch('" + named + "', 0)" }

func (a app) do(statements ...string) {
	a.t.Helper()
	do(a.t, a.conn, statements...)
}

// text returns the value that query selects, or "NULL".
func (a app) text(query string) string {
	a.t.Helper()
	var value *string
	must(a.t, a.conn.QueryRow(within(a.t), query, pgx.QueryExecModeSimpleProtocol).Scan(&value))
	if value == nil {
		return "NULL"
	}
	return *value
}

func (a app) want(query, want string) {
	a.t.Helper()
	if got := a.text(query); got != want {
		a.t.Errorf("%s: %s, want %s", query, got, want)
	}
}

// fails requires an error with the SQLSTATE code and the texts, rolls back and returns the message.
func (a app) fails(statement, code string, texts ...string) string {
	a.t.Helper()
	_, err := a.conn.Exec(within(a.t), statement)
	e, ok := errors.AsType[*pgconn.PgError](err)
	if !ok || e.Code != code || slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(e.Message, text) }) {
		a.t.Fatalf("%s: %v, want %s with %q", statement, err, code, texts)
	}
	a.do("ROLLBACK")
	return e.Message
}

// begin begins a branch of a new run and adds 1 to key.
func (a app) begin(key string) app {
	a.t.Helper()
	a.do("BEGIN", sqlBegin(newRun(), false), sqlAdd(key))
	return a
}

func (a app) mark(watched bool) receipt.Branch {
	a.t.Helper()
	named := a.text(fmt.Sprintf("SELECT concordat.name_branch(%t)", watched))
	_, b, err := receipt.Parse("receipt", named)
	must(a.t, err)
	a.do(fmt.Sprintf("CALL concordat.mark_branch('%s', %d)", named, branchtest.WatchedUntil(watched)))
	return b
}

func (a app) prepare() receipt.Branch {
	a.t.Helper()
	b := a.mark(false)
	a.do("PREPARE TRANSACTION '" + b.Name + "'")
	return b
}

func sqlOutcome(b receipt.Branch) string {
	return fmt.Sprintf("SELECT concordat.branch_outcome('%s', %d)", b.Name, branchtest.WatchedUntil(true))
}

func commitOf(b receipt.Branch) sqldb.ApplicationDecision {
	return sqldb.ApplicationDecision{Branch: b, Commit: true}
}

func abortOf(b receipt.Branch, presumed bool) sqldb.ApplicationDecision {
	return sqldb.ApplicationDecision{Branch: b, Presumed: presumed}
}

func mustDecide(t testing.TB, s *store, d sqldb.ApplicationDecision, want pb.Settled) resource.Settlement {
	t.Helper()
	got, err := s.SettleApplications(within(t), []sqldb.ApplicationDecision{d})
	if err != nil || got[0].Settled != want {
		t.Fatalf("%+v: %v, %v; want %s", d, got, err, want)
	}
	return got[0]
}

// mustList compares the names of branches, in any order.
func mustList(t testing.TB, want ...receipt.Branch) func([]receipt.Branch, error) {
	return func(got []receipt.Branch, err error) {
		t.Helper()
		if err != nil || !slices.Equal(slices.Sorted(slices.Values(names(got))), slices.Sorted(slices.Values(names(want)))) {
			t.Errorf("got %v, %v; want %v", got, err, want)
		}
	}
}

// Each decision meets each state of a branch, all in one message.
func TestSettleApplications(t *testing.T) {
	t.Parallel()
	for _, expectPrepared := range []bool{false, true} {
		t.Run(fmt.Sprint("ExpectPrepared=", expectPrepared), func(t *testing.T) { testSettleApplications(t, expectPrepared) })
	}
}

func testSettleApplications(t *testing.T, expectPrepared bool) {
	b, s := openStore(t, Options{})
	a, _ := b.newApp(true)
	cases := []struct {
		before  string // what another session does first
		commit  bool
		want    pb.Settled
		count   int64
		outcome string
	}{
		{"", true, done, 1, "committed"},
		{"", false, done, 0, "absent"},
		{"COMMIT", true, done, 1, "committed"},
		{"COMMIT", false, pb.Settled_HEURISTIC_COMMIT, 1, "committed"},
		{"ROLLBACK", true, pb.Settled_HEURISTIC_HAZARD, 0, "absent"},
		{"ROLLBACK", false, done, 0, "absent"},
	}
	var decisions []sqldb.ApplicationDecision
	for i, c := range cases {
		branch := a.begin(fmt.Sprint(i)).prepare()
		a.want(sqlOutcome(branch), "prepared")
		if c.before != "" {
			a.do(c.before + " PREPARED '" + branch.Name + "'")
		}
		decisions = append(decisions, sqldb.ApplicationDecision{Branch: branch, Commit: c.commit, Presumed: !c.commit && !expectPrepared, ExpectPrepared: expectPrepared})
	}
	mustList(t, decisions[0].Branch, decisions[1].Branch)(s.PreparedApplications(within(t)))
	for _, endpoint := range []*store{s, b.second()} {
		got, err := endpoint.SettleApplications(within(t), decisions)
		must(t, err)
		for i, c := range cases {
			if got[i].Settled != c.want {
				t.Errorf("%+v: %v", c, got[i])
			}
			b.mustCount(fmt.Sprint(i), c.count)
			a.want(sqlOutcome(decisions[i].Branch), c.outcome)
		}
	}
	mustList(t)(s.PreparedApplications(within(t)))
	forged, _ := receipt.ParseBranch(decisions[0].Name[:len(decisions[0].Name)-12] + "000000000000")
	mustDecide(t, s, commitOf(forged), pb.Settled_HEURISTIC_HAZARD)
	mustRun(t, s, next(addOne("submitted"))) // on sessions that have had the application's role
}

// A caller and two agents settle at the same moment. Nobody may see a committed branch as missing.
func TestCallerAndAgentsRace(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	caller, _ := b.newApp(true)
	other := b.second()
	const rounds = 60
	for i := range rounds {
		caller.do("SET default_transaction_isolation = " + []string{"'read committed'", "serializable"}[i%2])
		branch := caller.begin("k").prepare()
		var agents sync.WaitGroup
		for _, agent := range []*store{s, other} {
			agents.Go(func() {
				for {
					got, err := agent.SettleApplications(within(t), []sqldb.ApplicationDecision{{Branch: branch, Commit: true, ExpectPrepared: i%4 < 2}})
					if err == nil && got[0].Settled == pb.Settled_SETTLED_UNSPECIFIED && strings.Contains(got[0].Message, "busy") {
						continue
					}
					if err != nil || got[0] != resource.Done {
						t.Errorf("round %d: %v, %v", i, got, err)
					}
					return
				}
			})
		}
		for range i % 3 {
			caller.text(sqlOutcome(branch)) // lets the agents catch up
		}
		if _, err := caller.conn.Exec(within(t), "COMMIT PREPARED '"+branch.Name+"'"); err != nil && !isCode(err, "42704") && !isCode(err, "55000") {
			t.Error(err)
		}
		if outcome := caller.text(sqlOutcome(branch)); outcome == "absent" {
			t.Errorf("round %d: the caller sees %s", i, outcome)
		}
		agents.Wait()
	}
	b.mustCount("k", rounds)
}

// The branch is gone between the list and the agent's own statement.
func TestSettledAfterTheList(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, _ := b.newApp(true)
	var meanwhile string
	s := mustOpen(t, Options{DSN: b.dsn, writeHook: func(write func() error) error {
		if meanwhile != "" {
			a.do(meanwhile)
		}
		return write()
	}})
	for verb, want := range map[string]pb.Settled{"COMMIT": done, "ROLLBACK": pb.Settled_HEURISTIC_HAZARD} {
		branch := a.begin("k").prepare()
		meanwhile = verb + " PREPARED '" + branch.Name + "'"
		mustDecide(t, s, commitOf(branch), want)
	}
}

func TestMarkers(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	a, _ := b.newApp(true)
	var committed []receipt.Branch
	for range 3 {
		committed = append(committed, a.begin("k").prepare())
		mustDecide(t, s, commitOf(committed[len(committed)-1]), done)
	}
	slices.SortFunc(committed, func(x, y receipt.Branch) int { return strings.Compare(x.Name, y.Name) })
	a.do("BEGIN", sqlBegin(newRun(), false))
	watched := a.mark(true) // although it has not written
	a.do("PREPARE TRANSACTION '"+watched.Name+"'", "COMMIT PREPARED '"+watched.Name+"'")
	prepared := a.begin("k").prepare()

	ctx := within(t)
	mustList(t, append([]receipt.Branch{watched}, committed...)...)(s.CommittedApplications(ctx, watched.ID))
	mustList(t, committed[:2]...)(branchesOf(s.Markers(ctx, "", 2)))
	mustList(t, committed[2])(branchesOf(s.Markers(ctx, committed[1].Name, 2)))
	must(t, s.DeleteMarkers(ctx, []receipt.Branch{committed[0], committed[2], prepared}))
	mustDecide(t, s, commitOf(prepared), done)
	mustList(t, committed[1], prepared)(branchesOf(s.Markers(ctx, "", 10)))

	if left := number(t, b.direct(), "SELECT extract(epoch FROM max(watched_until) - now())::int FROM concordat.marker"); left <= 60 || left > 120 {
		t.Errorf("the watched marker stays for %d s, want its timeout of 60 s and 60 s more", left)
	}
	b.do("UPDATE concordat.marker SET watched_until = watched_until - interval '120 s'")
	mustList(t, committed[1], prepared, watched)(branchesOf(s.Markers(ctx, "", 10)))
}

// A plan that was made for an empty table must not read all markers for each branch.
func TestMarkerPlans(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	b.do("VACUUM ANALYZE concordat.marker")
	must(t, s.withControl(within(t), func(conn *pgx.Conn) error {
		for query, arguments := range map[string]string{sqlMarked: "'{}'", sqlDeleteMarkers: "'{}'", sqlMarkers: "'suite', '', 1000"} {
			do(t, conn, "PREPARE plan AS "+query)
			plan := app{t, conn}.text("EXPLAIN (FORMAT YAML) EXECUTE plan(" + arguments + ")")
			if !strings.Contains(plan, "Index Cond") || strings.Contains(plan, "Seq Scan") || strings.Contains(plan, "Sort") {
				t.Errorf("%s:\n%s", query, plan)
			}
			do(t, conn, "DEALLOCATE plan")
		}
		return nil
	}))
}

func TestApplicationBranchesInTheCensus(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	a, role := b.newApp(true)
	branch := a.begin("k").prepare()
	want := map[string]pb.PreparedTransaction_Owner{
		branch.Name: pb.PreparedTransaction_OURS,
		strings.Replace(branch.Name, branch.Cluster, receipt.Digest("c2"), 1):        pb.PreparedTransaction_OTHER_CLUSTER,
		strings.Replace(branch.Name, branch.Participant, receipt.Digest("other"), 1): pb.PreparedTransaction_OTHER_PARTICIPANT,
		branch.Name + "x": pb.PreparedTransaction_FOREIGN,
	}
	for name := range want {
		if name != branch.Name {
			a.do("BEGIN", "PREPARE TRANSACTION '"+name+"'")
		}
	}
	mustList(t, branch)(s.PreparedApplications(within(t)))
	var waiter sync.WaitGroup
	waiter.Go(func() { _, _ = a.conn.Exec(within(t), sqlAdd("k")) })
	waitFor(t, connect(t, server.AdminDSN(b.name)), 1, "wait_event = 'transactionid'")
	census, err := s.Census(within(t))
	must(t, err)
	for _, p := range census.GetPrepared() {
		if p.GetDatabase() != b.name {
			continue
		}
		ours := p.GetId() == branch.ID && p.GetRun() == branch.Run && p.GetAttempt() == nil && p.GetUser() == role && len(p.GetBlocks()) == 1
		if p.GetOwner() != want[p.GetName()] || ours != (p.GetName() == branch.Name) {
			t.Errorf("%v", p)
		}
		delete(want, p.GetName())
	}
	if len(want) > 0 {
		t.Errorf("not in the census: %v", want)
	}
	mustDecide(t, s, abortOf(branch, true), done)
	waiter.Wait()
}

// branchesOf drops the ages from the result of Markers.
func branchesOf(markers []sqldb.Marker, err error) (branches []receipt.Branch, _ error) {
	for _, m := range markers {
		branches = append(branches, m.Branch)
	}
	return branches, err
}

func TestMarkerAge(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	a, _ := b.newApp(true)
	mustDecide(t, s, commitOf(a.begin("k").prepare()), done)
	do(t, connect(t, server.AdminDSN(b.name)), "UPDATE concordat.marker SET created_at = created_at - interval '50 hours'")

	markers, err := s.Markers(t.Context(), "", 1)
	if err != nil || len(markers) != 1 || markers[0].Age.Round(time.Hour) != 50*time.Hour {
		t.Errorf("%#v, %v", markers, err)
	}
}
