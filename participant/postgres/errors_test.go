package postgres

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

// A database error becomes a vote with a reason code, the SQLSTATE and message, and a retry hint if applicable.
func TestErrorsAreVotes(t *testing.T) {
	b, s := openStore(t, Options{})
	b.do(
		"CREATE TABLE a (id int PRIMARY KEY, n int CHECK (n > 0), later int UNIQUE DEFERRABLE INITIALLY DEFERRED)",
		"INSERT INTO a VALUES (1, 1, 1)", "CREATE SEQUENCE numbers", "CREATE VIEW sums AS SELECT sum(n) FROM a",
		"CREATE FUNCTION refuse() RETURNS void LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'no more than three'; END $$",
		"CREATE FUNCTION own() RETURNS void LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'own code' USING ERRCODE = 'MY001'; END $$",
		"CREATE PROCEDURE ends() LANGUAGE plpgsql AS $$ BEGIN COMMIT; END $$")
	tests := map[string]struct {
		statement
		code pb.Reason_Code
		text string
	}{
		"a unique key":        {sql("INSERT INTO a VALUES (1, 1, 2)"), pb.Reason_CONSTRAINT, "statements[0]: 23505"},
		"no number yet":       {sql("SELECT currval('numbers')"), pb.Reason_FAILED, "statements[0]: 55000"},
		"a view":              {sql("INSERT INTO sums VALUES (1)"), pb.Reason_FAILED, "INSTEAD OF INSERT trigger"},
		"with a hint":         {sql("SELECT ids FROM a"), pb.Reason_INVALID, "Perhaps you meant"},
		"a deferred key":      {sql("INSERT INTO a VALUES (2, 1, 1)"), pb.Reason_CONSTRAINT, "23505"},
		"two statements":      {sql("SELECT 1; SELECT 2"), pb.Reason_INVALID, "42601"},
		"too many arguments":  {sql("SELECT 1", "x", "y", "z"), pb.Reason_INVALID, "08P01"},
		"too few arguments":   {sql("SELECT $1::int"), pb.Reason_INVALID, "08P01"},
		"the number of rows":  {rows(2, addOne("k").SQL, "k"), pb.Reason_CONDITION, "2 expected, 1 found"},
		"the function raises": {sql("SELECT refuse()"), pb.Reason_APPLICATION, "P0001 no more than three"},
		"with its own code":   {sql("SELECT own()"), pb.Reason_APPLICATION, "MY001 own code"},
		"COMMIT":              {sql("COMMIT"), pb.Reason_UNSUPPORTED, "leave it out"},
		"COMMIT inside":       {sql("CALL ends()"), pb.Reason_UNSUPPORTED, "2D000"},
		"DDL":                 {sql("CREATE TABLE b (n int)"), pb.Reason_UNSUPPORTED, "schema"},
		"a temporary table":   {sql("SELECT 1 INTO TEMP b"), pb.Reason_UNSUPPORTED, "0A000"},
		"NOTIFY":              {sql("SELECT pg_notify('a', 'b')"), pb.Reason_UNSUPPORTED, "0A000"},
		"a cursor WITH HOLD":  {sql("DECLARE c CURSOR WITH HOLD FOR SELECT 1"), pb.Reason_UNSUPPORTED, "DECLARE cannot be part"},
		"a snapshot":          {sql("SELECT pg_export_snapshot()"), pb.Reason_UNSUPPORTED, "0A000"},
		"two kinds of lock":   {sql("SELECT 1 FROM (SELECT pg_advisory_lock(7), pg_advisory_xact_lock(7)) l"), pb.Reason_UNSUPPORTED, "0A000"},
		"a large result":      {sql("SELECT repeat('x', 70000)"), pb.Reason_INVALID, "select fewer"},
	}
	check := func(ctx context.Context, name string, w participant.Work, code pb.Reason_Code, text string) {
		v, err := s.Prepare(ctx, w)
		if err != nil || v.Kind != pb.Vote_VOTE_ABORTED || v.Code != code || !strings.Contains(v.Message, text) {
			t.Errorf("%s: %v (%v: %s), %v", name, v.Kind, v.Code, v.Message, err)
		}
		if strings.Contains(v.Message, retryHint) != (code == pb.Reason_TIMEOUT) || strings.Contains(v.Message, server.Password()) {
			t.Errorf("%s: wrong retry hint, or the password: %s", name, v.Message)
		}
	}
	for name, test := range tests {
		check(within(t), name, next(test.statement), test.code, test.text)
	}
	check(within(t), "the second one", next(sql("SELECT 1"), sql("SELECT 'a' + $1", "b")), pb.Reason_INVALID, "statements[1]: 42725")
	check(within(t), "no payload", next(), pb.Reason_INVALID, "statements")
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	check(ctx, "too slow", next(sql("SELECT pg_sleep(60)")), pb.Reason_TIMEOUT, "")
	mustHold(t, s)
	b.mustCount("k", 0)
	if n := number(t, b.direct(), "SELECT count(*) FROM a"); n != 1 {
		t.Errorf("%d rows, want 1", n)
	}
}

func TestConflictsAreVotes(t *testing.T) {
	_, s := openStore(t, Options{})
	mustPrepare(t, s, work("a", 1, addOne("k")))
	start := time.Now()
	mustAbort(t, s, work("b", 2, addOne("k")), pb.Reason_CONFLICT, "lock wait", retryHint)
	if waited := time.Since(start); waited < sqlbranch.MaxLockWait/2 {
		t.Errorf("it waited only %s for the lock", waited)
	}
}

// At max_prepared_transactions, a branch waits for half of its budget and then votes EXHAUSTED.
// Submitted branches use the slots that application branches leave, and wait if there is none.
func TestApplicationBranchesUseCapacity(t *testing.T) {
	p := exclusiveServer(t, map[string]string{"max_prepared_transactions": "4", "fsync": "off"})
	b, s := openStoreOn(t, p, Options{MaxBranches: 1})
	a := app{t, b.direct()}
	branches := []receipt.Branch{a.begin("a").prepare(), a.begin("b").prepare(), a.begin("c").prepare()}
	mustList(t, branches...)(s.PreparedApplications(within(t)))
	mustPrepare(t, s, next(addOne("last slot")))
	if n := s.countPrepared(); n != s.maxPrepared() {
		t.Fatalf("the limiter counts %d branches, want its limit of %d", n, s.maxPrepared())
	}
	vote := startPrepare(within(t), s, next(addOne("waits")))
	a.begin("d").mark(false)
	a.fails("PREPARE TRANSACTION 'full'", "53200")
	mustDecide(t, s, commitOf(branches[0]), done)
	mustList(t, branches[1:]...)(s.PreparedApplications(within(t)))
	if v := <-vote; v.Kind != pb.Vote_VOTE_PREPARED {
		t.Error(v)
	}
}

func TestCapacityIsAVote(t *testing.T) {
	p := exclusiveServer(t, map[string]string{"max_prepared_transactions": "2", "fsync": "off"})
	_, s := openStoreOn(t, p, Options{})
	mustPrepare(t, s, work("a", 1, addOne("a")))
	mustPrepare(t, s, work("b", 2, addOne("b")))
	c := work("c", 3, addOne("c"))
	var v resource.Vote
	var err error
	for try := 0; try == 0 || try < 5 && v.Code == pb.Reason_TIMEOUT; try++ { // a stall can use up the whole budget
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		v, err = s.Prepare(ctx, c)
		cancel()
	}
	if err != nil || v.Code != pb.Reason_EXHAUSTED {
		t.Fatalf("Prepare = %v, %v; want EXHAUSTED", v, err)
	}
	if !strings.Contains(v.Message, "max_prepared_transactions") || !strings.Contains(v.Message, retryHint) {
		t.Error(v.Message)
	}
	mustSettle(t, s.Commit, work("a", 1, addOne("a")), done)
	mustPrepare(t, s, c)
	if s.capacity != 2 {
		t.Errorf("capacity %d", s.capacity)
	}
}

// Commit returns a transient error while another session is committing the branch.
func TestBusyBranchIsTransient(t *testing.T) {
	p := exclusiveServer(t, fast)
	b, s := openStoreOn(t, p, Options{})
	w := work("t", 1, addOne("k"))
	mustPrepare(t, s, w)
	direct := connect(t, b.dsn)
	requireStandbys(t, p, "nobody") // so that COMMIT PREPARED blocks
	ended := make(chan error, 1)
	go func() {
		_, err := direct.Exec(within(t), "COMMIT PREPARED '"+s.owner().GID(w.Ref)+"'", pgx.QueryExecModeSimpleProtocol)
		ended <- err
	}()
	waitFor(t, b.direct(), 1, "wait_event = 'SyncRep'")
	_, err := s.Commit(within(t), w.Ref)
	branchtest.MustBeTransient(t, err, "55000")
	b.do(fmt.Sprintf("SELECT pg_cancel_backend(%d)", direct.PgConn().PID()))
	if err := <-ended; err != nil {
		t.Error(err)
	}
	requireStandbys(t, p, "")
	mustSettle(t, s.Commit, w, done)
	b.mustCount("k", 1)
}

// Settling as another role fails with a hint, and the branch stays prepared.
func TestAnotherRoleMayNotEndABranch(t *testing.T) {
	b, s := openStore(t, Options{})
	name := b.name
	must(t, server.Setup(within(t), name, schema.Options{AgentUser: name + "_other", AgentPassword: server.Password()}))
	w := work("t", 1, addOne("k"))
	mustPrepare(t, s, w)
	other := mustOpen(t, Options{Name: "suite", DSN: server.DSN(name+"_other", name)})
	for _, settle := range []branchtest.Settle{other.Commit, other.Rollback} {
		if st, err := settle(within(t), w.Ref); err == nil || !isCode(err, "42501") || !strings.Contains(err.Error(), "the same role") {
			t.Errorf("%v (%s), %v", st.Settled, st.Message, err)
		}
	}
	mustHold(t, s, w)
}
