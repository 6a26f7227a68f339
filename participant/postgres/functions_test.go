package postgres

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

func TestSecondCall(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	first, _ := b.newApp(true)
	second := app{t, b.direct()}
	elsewhere, _ := openStore(t, Options{})
	for _, independent := range [][2]bool{{false, false}, {false, true}, {true, false}, {true, true}} {
		run := newRun()
		again := func() {
			t.Helper()
			second.do("BEGIN")
			if independent == [2]bool{true, true} {
				second.do(sqlBegin(run, true), "ROLLBACK")
			} else if m := second.fails(sqlBegin(run, independent[1]), "YC001"); !strings.HasPrefix(m, "concordat: second call to participant suite:") {
				t.Error(m)
			}
			elsewhere.do("BEGIN; " + sqlBegin(run, false) + "; ROLLBACK")
		}
		first.do("BEGIN", sqlBegin(run, independent[0]), sqlAdd("k"))
		again()
		branch := first.prepare()
		again()
		mustDecide(t, s, abortOf(branch, false), done)
		second.do("BEGIN", sqlBegin(run, false), "ROLLBACK")
	}
}

func TestTimeoutsAreOnlyShortened(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, _ := b.newApp(true)
	const show = "SELECT current_setting('lock_timeout') || ' ' || current_setting('idle_in_transaction_session_timeout') || ' ' || current_setting('statement_timeout')"
	for _, c := range []struct{ session, begun string }{
		{"0 0 0", "2500ms 1min 1min"}, {"1h 1d 2h", "2500ms 1min 1min"}, {"5ms 30s 40s", "5ms 30s 40s"},
	} {
		own := strings.Fields(c.session)
		a.do("SET lock_timeout = '"+own[0]+"'", "SET idle_in_transaction_session_timeout = '"+own[1]+"'", "SET statement_timeout = '"+own[2]+"'")
		a.begin(own[0]).want(show, c.begun)
		a.prepare()
		a.want(show, c.session)
	}
}

// Otherwise the branch of a slow handler would keep its locks for twice the timeout.
func TestNameHasTheTimeThatIsLeft(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, _ := b.newApp(true)
	a.begin("k").do("SELECT pg_sleep(0.1)")
	if left := a.mark(false).Timeout; left > receipt.MaxTimeout-100*time.Millisecond || left < receipt.MaxTimeout/2 {
		t.Errorf("%s are left of %s after 100 ms", left, receipt.MaxTimeout)
	}
}

func TestWaitForTheMarkerTableIsNoConflict(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, _ := b.newApp(true)
	admin := connect(t, server.AdminDSN(b.name))
	do(t, admin, "BEGIN", "LOCK concordat.marker")
	a.do("SET lock_timeout = 1")
	a.begin("k")
	named := a.text(sqlName)
	marked := make(chan error)
	go func() {
		_, err := a.conn.Exec(within(t), sqlMark(named))
		marked <- err
	}()
	waitFor(t, connect(t, server.AdminDSN(b.name)), 1, "wait_event = 'relation' AND now() - query_start > '20 ms'")
	do(t, admin, "COMMIT")
	must(t, <-marked)
	a.want("SHOW lock_timeout", "1ms") // for deferred constraints
}

func TestMarkBranch(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	a, _ := b.newApp(true)
	a.fails(sqlName, "YC003")
	for _, end := range []string{"ROLLBACK", "ROLLBACK; BEGIN", "ROLLBACK AND CHAIN"} {
		a.begin("k").do(end, sqlAdd("k"))
		a.fails(sqlName, "YC003")
	}
	_, _ = a.begin("k").conn.Exec(within(t), "SELECT 1 / 0")
	a.fails(sqlName, "25P02")

	a.do("BEGIN", sqlBegin(newRun(), false), "SELECT * FROM counts")
	a.want(sqlName, "NULL")
	a.do("SAVEPOINT a", "SELECT * FROM counts FOR SHARE", "RELEASE a", "SAVEPOINT b", sqlAdd("undone"), "ROLLBACK TO b", sqlAdd("kept"))
	mustDecide(t, s, commitOf(a.prepare()), done)
	b.mustCount("undone", 0)
	b.mustCount("kept", 1)
	a.do("BEGIN", sqlBegin(newRun(), false), "SELECT * FROM counts FOR KEY SHARE")
	mustDecide(t, s, commitOf(a.prepare()), done)

	longest := "." + strings.Repeat("-", 47) + ":" + strings.Repeat("R", 15)
	a.do("BEGIN", sqlBegin(longest, true), sqlAdd("k"))
	if earlier, x := a.text(sqlName), a.mark(false); strings.HasSuffix(earlier, x.Name[len(x.Name)-12:]) || x.ID+":"+x.Run != longest {
		t.Errorf("%s and %+v", earlier, x)
	}
	a.do("ROLLBACK")
	for _, run := range []string{"", "t", "x" + longest, longest + "R", "t:1234567", "..:12345678", ":12345678", "t:12345678:x", "é:12345678", "t:12345678\n"} {
		a.do("BEGIN", sqlBegin(run, false), sqlAdd("k"))
		a.fails(sqlName, "22023", "ID:RUN")
	}
	for _, timeout := range []string{"0", "900001", "NULL"} {
		a.fails("CALL concordat.begin_branch('t:12345678', "+timeout+", 1000, false, NULL, 5)", "22023", "1 to 60000 ms")
	}
}

// A refusal is a change of the database after which no branch may be prepared or committed, with its error.
type refusal struct{ change, undo, code, text string }

// refusals returns those for a role's branches. The last one cannot be undone.
func refusals(b *fixture, role string) []refusal {
	return []refusal{
		{"REVOKE " + role + " FROM " + b.name, "GRANT " + role + " TO " + b.name, "YC002", "GRANT"},
		{"UPDATE concordat.owner SET instance = 'x' || instance", "UPDATE concordat.owner SET instance = substr(instance, 2)", "YC002", "a copy"},
		{"UPDATE concordat.owner SET instance = instance || 'x'", "UPDATE concordat.owner SET instance = left(instance, -1)", "40001", "not admitted"},
		{"SELECT setval('concordat.closed_instance', concordat.instance_key())", "SELECT setval('concordat.closed_instance', 0, false)", "YC002", "no new branches"},
		{"UPDATE concordat.owner SET owner = NULL", "SELECT", "YC002", "not admitted"},
	}
}

// A library may build a receipt from an earlier one. mark_branch then checks all that name_branch would.
func TestReceiptThatALibraryHasBuilt(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	a, role := b.newApp(true)
	owner := a.begin("first").prepare().Owner
	build := func() string { return "suite=" + newRun() + ":" + owner.String() + ":1000:0123456789ab" }
	fresh := app{t, connect(t, server.DSN(role, b.name))}
	for _, session := range append(slices.Repeat([]app{a}, 6), fresh) { // the sixth run gets the plan that a session keeps
		named := build()
		_, branch, err := receipt.Parse("receipt", named)
		must(t, err)
		session.begin("k").do("SET LOCAL synchronous_commit = off", sqlMark(named))
		session.want("SHOW synchronous_commit", "on")
		session.do("PREPARE TRANSACTION '" + branch.Name + "'")
		mustDecide(t, s, commitOf(branch), done)
		session.want(sqlOutcome(branch), "committed")
	}
	a.fails(sqlMark(build()), "YC003")
	admin := connect(t, server.AdminDSN(b.name))
	outdated := refusal{"UPDATE concordat.owner SET owner = owner || '1'", "UPDATE concordat.owner SET owner = left(owner, -1)", "40001", "outdated information about the database"}
	for _, c := range slices.Insert(refusals(b, role), 0, outdated) {
		do(t, admin, c.change)
		a.begin("k").fails(sqlMark(build()), c.code, c.text)
		do(t, admin, c.undo)
	}
}

const sqlAllowCommit = "CALL concordat.allow_one_phase_commit()"

func TestOnePhaseCommit(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, role := b.newApp(true)
	admin := connect(t, server.AdminDSN(b.name))

	a.begin("committed").do("SET LOCAL synchronous_commit = off", sqlAllowCommit)
	a.want("SHOW synchronous_commit", "on")
	a.do("COMMIT")
	b.mustCount("committed", 1)
	if n := number(t, admin, "SELECT count(*) FROM concordat.marker"); n != 0 {
		t.Errorf("%d markers", n)
	}

	const commit = sqlAllowCommit + "; COMMIT"
	a.begin("k").do("ROLLBACK AND CHAIN", sqlAdd("k"))
	a.fails(commit, "YC003")
	_, _ = a.begin("k").conn.Exec(within(t), "SELECT 1 / 0")
	a.fails(commit, "25P02")

	for _, c := range refusals(b, role) {
		do(t, admin, c.change)
		a.begin("k").fails(commit, c.code, c.text)
		do(t, admin, c.undo)
	}
	b.mustCount("k", 0)
}

func TestEndExpired(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	admin := connect(t, server.AdminDSN(b.name))
	do(t, admin, "ALTER ROLE "+b.name+" NOINHERIT")
	expiring := func(granted bool, key string) (app, string) {
		a, role := b.newApp(granted)
		a.do("BEGIN", "CALL concordat.begin_branch('"+newRun()+"', 30000, 1000, false, NULL, 5)", sqlAdd(key))
		return a, role
	}
	running, _ := b.newApp(true)
	running.begin("running")
	prepared, _ := expiring(true, "prepared")
	reused, _ := expiring(true, "reused")
	frozen, _ := expiring(true, "frozen")
	stranger, role := expiring(false, "stranger")
	stranger.do("SELECT pg_advisory_xact_lock(" + timeoutLock + ", n) FROM generate_series(29000, 29002) n") // still one try
	if ended, err := s.EndExpired(within(t)); len(ended) > 0 || err != nil {
		t.Fatalf("at first sight: ended %v, %v", ended, err)
	}
	for branch, deadline := range s.deadlines { // 31 s pass
		s.deadlines[branch] = deadline.Add(-31 * time.Second)
	}
	branch := prepared.prepare()
	reused.do("ROLLBACK", "BEGIN", "CALL concordat.begin_branch('"+newRun()+"', 30000, 1000, false, NULL, 5)")
	ended, err := s.EndExpired(within(t))
	if len(ended) != 1 || ended[0] != uint64(frozen.conn.PgConn().PID()) || err == nil || strings.Count(err.Error(), "grant its login role") != 1 {
		t.Errorf("ended %v, %v", ended, err)
	}
	b.do(sqlAdd("frozen"))
	do(t, admin, "GRANT "+role+" TO "+b.name)
	if ended, err = s.EndExpired(within(t)); err != nil || !slices.Contains(ended, uint64(stranger.conn.PgConn().PID())) {
		t.Errorf("after the GRANT: ended %v, %v", ended, err)
	}
	prepared.do("SELECT")
	reused.do("ROLLBACK")
	mustDecide(t, s, commitOf(branch), done)
	mustDecide(t, s, commitOf(running.prepare()), done)
}

// An agent that starts late does not grant a branch its timeout again.
func TestEndExpiredAfterRestart(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	do(t, connect(t, server.AdminDSN(b.name)), "ALTER ROLE "+b.name+" NOINHERIT")
	running, _ := b.newApp(true)
	running.begin("running")
	frozen, _ := b.newApp(true)
	frozen.begin("frozen").do("SELECT pg_advisory_xact_lock_shared("+timeoutLock+", 100)", "SELECT pg_sleep(1.1)")
	ended, err := b.second().EndExpired(within(t))
	if err != nil || !slices.Equal(ended, []uint64{uint64(frozen.conn.PgConn().PID())}) {
		t.Errorf("ended %v, %v", ended, err)
	}
	running.do("ROLLBACK")
}

// Compiling one query took a third of a second at every start of an agent.
func TestAgentCompilesNoQuery(t *testing.T) {
	t.Parallel()
	_, s := openStore(t, Options{})
	var plan string
	must(t, s.withControl(within(t), func(conn *pgx.Conn) error {
		return conn.QueryRow(within(t), "EXPLAIN (FORMAT YAML) SELECT incarnation || name FROM concordat.participant").Scan(&plan)
	}))
	if strings.Contains(plan, "JIT") {
		t.Error(plan)
	}
}

// PostgreSQL prefers a function or operator whose argument types fit exactly, in whichever schema of the search path.
// A role that may create one, as every role may in PostgreSQL 14, must not get its code run as the agent.
func TestAgentIgnoresOverloads(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	a, _ := b.newApp(true)
	branch := a.begin("k").prepare()
	b.do("GRANT CREATE ON SCHEMA public TO PUBLIC")
	stranger, _ := b.newApp(false)
	stranger.do("CREATE FUNCTION public.unnest(text[]) RETURNS SETOF text LANGUAGE plpgsql AS 'BEGIN RAISE ''runs as %'', current_user; END'")
	mustDecide(t, s, commitOf(branch), done)
}

// A function in the caller's search path must not run as the owner of the routines.
func TestHelpersIgnoreOverloads(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	b.do("GRANT CREATE ON SCHEMA public TO PUBLIC")
	a, _ := b.newApp(true)
	for _, f := range []string{"split_part(text, text, integer)", "current_setting(text, boolean)", "current_setting(text)", "pg_walfile_name(pg_lsn)"} {
		a.do("CREATE FUNCTION public." + f + " RETURNS text LANGUAGE plpgsql AS 'BEGIN ASSERT current_user = session_user; RETURN 1; END'")
	}
	a.do("SET search_path = public, pg_catalog")
	a.begin("k").do("SELECT concordat.instance(), concordat.set_role_privilege()")
	a.mark(true)
	a.do("ROLLBACK")
}

func TestMarkBranchMakesThePrepareDurable(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, _ := b.newApp(true)
	for session, want := range map[string]string{"off": "on", "local": "on", "remote_apply": "remote_apply"} {
		a.do("SET synchronous_commit = " + session)
		a.begin("k").mark(false)
		a.want("SHOW synchronous_commit", want)
		a.do("ROLLBACK")
		a.want("SHOW synchronous_commit", session)
	}
}

// Branches, questions about their outcomes and the agent's writes overlap, and none fails another.
func TestFunctionsAtEveryIsolationLevel(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	x, _ := b.newApp(true)
	y, _ := b.newApp(true)
	watcher, _ := b.newApp(false)
	for i, level := range []string{"read committed", "repeatable read", "serializable"} {
		for _, a := range []app{x, y, watcher} {
			a.do("SET default_transaction_isolation = '" + level + "'")
		}
		x.begin("x")
		y.begin("y")
		watcher.do("BEGIN", "SELECT 1") // its snapshot is older than the commits
		must(t, s.Bind(within(t), resource.Binding{ClusterID: "c1", Generation: 1, Term: uint64(2 + i)}))
		first := x.prepare()
		watcher.want(sqlOutcome(first), "prepared")
		mustDecide(t, s, commitOf(first), done)
		watcher.want(sqlOutcome(first), "committed")
		must(t, s.DeleteMarkers(within(t), []receipt.Branch{first}))
		watcher.want(sqlOutcome(first), "absent")
		second := y.prepare()
		mustDecide(t, s, commitOf(second), done)
		watcher.want(sqlOutcome(second), "committed")
		watcher.do("COMMIT")
		if n := number(t, b.direct(), "SELECT count(*) FROM concordat.marker"); n != i+1 {
			t.Errorf("%s: %d markers, want %d", level, n, i+1)
		}
	}
}

// mustFind returns the finding of Diagnose about subject, which must have the level and the text.
func mustFind(t *testing.T, s *store, subject string, level pb.Finding_Level, text string) *pb.Finding {
	t.Helper()
	findings, err := s.Diagnose(within(t))
	for _, f := range findings {
		if f.GetSubject() == subject && f.GetLevel() == level && strings.Contains(f.GetMessage()+f.GetMend(), text) {
			return f
		}
	}
	t.Fatalf("no %s about %s with %q: %v, %v", level, subject, text, findings, err)
	return nil
}

func TestApplicationRoles(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{Work: execute})
	admin := app{t, connect(t, server.AdminDSN(b.name))}
	admin.do("ALTER ROLE " + b.name + " NOINHERIT")
	a, role := b.newApp(false)
	admin.do("CALL concordat.add_app_users('{" + role + "}')")
	grant := "GRANT " + role + " TO " + b.name
	mustNotGrant(t, mustFind(t, s, "application roles", pb.Finding_ADVICE, "--app-user: "+role))
	mustFind(t, b.second(), "application roles", pb.Finding_FINE, role+" (submitted SQL can then act as them)")
	_, advice, _ := strings.Cut(a.begin("k").fails(sqlName, "YC002", grant), "run: ")
	admin.do(strings.TrimSuffix(advice, " [not-set-up]"))
	mustFind(t, s, "application roles", pb.Finding_FINE, "every role")
	mustFind(t, s, "roles of submitted SQL", pb.Finding_FINE, "")
	mustFind(t, b.second(), "roles of submitted SQL", pb.Finding_ADVICE, role)
	plain := a.begin("plain").prepare()

	// The branch belongs to the role that is current at its prepare.
	tenant := `"Tenant ""` + role + `"`
	admin.do("CREATE ROLE "+tenant, "GRANT ALL ON counts TO "+tenant, "GRANT "+tenant+" TO "+role)
	a.do("SET ROLE " + tenant)
	local := a.begin("tenant").prepare()
	a.do("RESET ROLE")
	admin.do("REVOKE "+tenant+" FROM "+role, "SET ROLE "+tenant)
	admin.begin("k").fails(sqlName, "YC002", "GRANT "+tenant+" TO "+b.name)
	admin.do("RESET ROLE")

	got, err := s.SettleApplications(within(t), []sqldb.ApplicationDecision{commitOf(local), commitOf(plain)})
	if err != nil || got[0].Settled != pb.Settled_SETTLED_UNSPECIFIED || !strings.Contains(got[0].Message, "doctor") || got[1] != resource.Done {
		t.Errorf("a branch of a role that was taken from the agent, and another: %v, %v", got, err)
	}
	mustNotGrant(t, mustFind(t, s, "application roles", pb.Finding_BROKEN, `Tenant "`+role))
	must(t, server.Setup(within(t), b.name, schema.Options{AgentUser: b.name, AppUsers: []string{`Tenant "` + role}}))
	mustDecide(t, s, commitOf(local), done)
	b.mustCount("tenant", 1)

	admin.do("REVOKE USAGE ON SCHEMA concordat FROM PUBLIC", "REVOKE EXECUTE ON PROCEDURE concordat.mark_branch FROM PUBLIC")
	mustFind(t, s, "grants", pb.Finding_BROKEN, role+" lacks USAGE")
	must(t, server.Setup(within(t), b.name, schema.Options{AgentUser: b.name}))
	mustDecide(t, s, abortOf(a.begin("k").prepare(), true), done)

	// Setup has granted the schema to the application's role, which does not help a login that inherits nothing.
	member, login := b.newApp(false)
	admin.do("ALTER ROLE "+login+" NOINHERIT", "GRANT "+role+" TO "+login, "GRANT "+login+" TO "+b.name)
	admin.do(strings.TrimPrefix(mustFind(t, s, "application roles", pb.Finding_ADVICE, "USAGE").GetMend(), "for the applications that are set up, run: "))
	mustDecide(t, s, abortOf(member.begin("k").prepare(), true), done)
}

func mustNotGrant(t *testing.T, f *pb.Finding) {
	t.Helper()
	if strings.Contains(f.GetMessage()+f.GetMend(), "GRANT") {
		t.Errorf("the finding advises a grant for an unknown role: %v", f)
	}
}

func TestForgedBranchOfAnUnknownRole(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{Work: execute})
	a, _ := b.newApp(true)
	seen := a.begin("k").prepare()
	mustDecide(t, s, abortOf(seen, false), done)

	guest, role := b.newApp(false)
	guest.do("BEGIN", "PREPARE TRANSACTION '"+seen.Name+"'")
	finding := mustFind(t, s, "application roles", pb.Finding_BROKEN, role)
	mustNotGrant(t, finding)

	condition, statement, _ := strings.Cut(finding.GetMend(), ": ROLLBACK PREPARED")
	if !strings.Contains(condition, "confirmed that it belongs to no application") {
		t.Errorf("the rollback is offered without its condition: %s", finding.GetMend())
	}
	do(t, connect(t, server.AdminDSN(b.name)), "ROLLBACK PREPARED"+statement)
	mustList(t)(s.PreparedApplications(within(t)))
}

// mustReopen opens another endpoint, which executes no submitted SQL.
func (b *fixture) mustReopen() *store { return mustOpen(b.t, Options{DSN: b.dsn, Work: execute}) }

// Only roles that may take part write markers.
func TestMarkersCannotBeForged(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	a, _ := b.newApp(true)
	for _, table := range []string{"marker", "participant", "owner", "entry", "overlay"} {
		for _, statement := range []string{"SELECT * FROM %s", "DELETE FROM %s", "INSERT INTO %s DEFAULT VALUES", "BEGIN; LOCK %s"} {
			a.fails(fmt.Sprintf(statement, "concordat."+table), "42501")
		}
	}
	// The functions ignore the caller's search_path.
	b.do("GRANT CREATE ON SCHEMA public TO PUBLIC")
	a.do("CREATE FUNCTION public.gen_random_uuid() RETURNS uuid LANGUAGE sql AS 'SELECT NULL::uuid'", "SET search_path = public, pg_catalog")
	branch := a.begin("k").prepare()
	mustDecide(t, s, commitOf(branch), done)

	// A role that takes no part writes no marker.
	stranger, _ := b.newApp(false)
	stranger.begin("stranger").fails(sqlMark("suite="+branch.Name+"0"), "YC002", "--app-user")
	stranger.begin("stranger").fails("SELECT concordat.check_branch()", "42501")

	// A malformed marker does not hide others from the agent.
	a.begin("k").do(sqlMark("suite=!:!:"+branch.Owner.String()+":1000"), "COMMIT")
	mustList(t, branch)(branchesOf(s.Markers(within(t), "", 1)))

	other := b.mustReopen()
	for _, statement := range []string{"DELETE FROM concordat.marker", "INSERT INTO concordat.marker VALUES ('suite', 'x')"} {
		mustAbort(t, other, branchtest.NextRaw(statement), pb.Reason_UNSUPPORTED)
	}
	mustList(t, branch)(branchesOf(s.Markers(within(t), "", 10)))
}

// Another participant's row cannot fail a branch, even if its role is gone.
func TestBranchIgnoresOtherParticipants(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	a, _ := b.newApp(true)
	b.do("INSERT INTO concordat.owner SELECT 'other', 'x', instance, 'dropped' FROM concordat.owner")
	begin := "BEGIN; CALL concordat.begin_branch('" + newRun() + "', 60000, 1000, false, 'suite', 5)"
	for range 7 {
		a.do(begin, sqlAdd("k"))
		mustDecide(t, s, commitOf(a.prepare()), done)
	}
}

func TestSeveralParticipantsInOneDatabase(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	a, _ := b.newApp(true)
	addParticipants(t, b.name, "other")
	other := mustOpen(t, Options{Name: "other", DSN: b.dsn})
	mustFind(t, other, "application branches", pb.Finding_ADVICE, "has not admitted")
	branchtest.Admit(t, other, branchtest.Binding)
	mustFind(t, s, "application branches", pb.Finding_FINE, "one of other, suite")
	named := func(name string) app {
		a.do("BEGIN", "CALL concordat.begin_branch('"+newRun()+"', 60000, 1000, false, '"+name+"', 5)", sqlAdd("k"))
		return a
	}
	named("third").fails(sqlName, "YC002", "no participant third", "other, suite")
	branch := named("other").prepare()
	mustList(t)(s.PreparedApplications(within(t)))
	mustList(t, branch)(other.PreparedApplications(within(t)))
	mustDecide(t, other, commitOf(branch), done)
	mustList(t)(branchesOf(s.Markers(within(t), "", 10)))
	mustList(t, branch)(branchesOf(other.Markers(within(t), "", 10)))

	_, advice, _ := strings.Cut(a.begin("k").fails(sqlName, "YC002", "other, suite"), "unused one with the statement ")
	b.do(strings.ReplaceAll(strings.TrimSuffix(advice, " [no-agent]"), "NAME", "other"))
	mustDecide(t, s, commitOf(a.begin("k").prepare()), done)
}

func TestOnlySetupReplacesFunctions(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	a, _ := b.newApp(true)
	for i, change := range []string{
		"CREATE OR REPLACE FUNCTION concordat.name_branch(watched boolean, may_lock boolean DEFAULT true) RETURNS text LANGUAGE sql AS 'SELECT NULL'", "DROP PROCEDURE concordat.mark_branch",
	} {
		a.begin(fmt.Sprint(i)).prepare() // it must not hold up the replacement
		do(t, connect(t, server.AdminDSN(b.name)), change)
		b.second()
		mustFind(t, s, "schema concordat", pb.Finding_BROKEN, "concordat database setup")
		must(t, server.Setup(within(t), b.name, schema.Options{AgentUser: b.name}))
		mustFind(t, s, "schema concordat", pb.Finding_FINE, "")
		mustDecide(t, s, commitOf(a.begin("k").prepare()), done)
	}
}

// Reading pg_locks is slow on a server with many locks. Here it fails instead, which shows whether a branch has read it.
func TestOnlyWritableForeignTablesNeedLockList(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, _ := b.newApp(true)
	admin := connect(t, server.AdminDSN(b.name))
	createTable := func(wrapper, options string) {
		t.Helper()
		do(t, admin, fmt.Sprintf("CREATE SERVER %[1]s FOREIGN DATA WRAPPER %[1]s; CREATE FOREIGN TABLE %[1]s (n int) SERVER %[1]s %[2]s", wrapper, options))
	}
	do(t, admin, "REVOKE SELECT ON pg_catalog.pg_locks FROM PUBLIC",
		"CREATE EXTENSION file_fdw", "CREATE EXTENSION postgres_fdw", "CREATE FOREIGN DATA WRAPPER without_handler")
	const nameReadOnlyBranch = "SELECT concordat.name_branch(false, false) IS NULL"

	createTable("file_fdw", "OPTIONS (filename '/dev/null')")
	createTable("without_handler", "")
	a.do("BEGIN", sqlBegin(newRun(), false))
	a.want("SELECT ("+nameReadOnlyBranch+")::text", "true")

	createTable("postgres_fdw", "")
	a.fails(nameReadOnlyBranch, "42501", "pg_locks")
}
