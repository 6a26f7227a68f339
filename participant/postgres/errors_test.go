package postgres

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/statements"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// A database error becomes a vote with a reason code, the SQLSTATE and message, and a retry hint if applicable.
func TestErrorsAreVotes(t *testing.T) {
	b, s := openStore(t, Options{})
	do(t, connect(t, b.dsn),
		"CREATE TABLE a (id int PRIMARY KEY, n int CHECK (n > 0), later int UNIQUE DEFERRABLE INITIALLY DEFERRED)",
		"INSERT INTO a VALUES (1, 1, 1)", "CREATE SEQUENCE numbers", "CREATE VIEW sums AS SELECT sum(n) FROM a",
		"CREATE FUNCTION refuse() RETURNS void LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'no more than three'; END $$",
		"CREATE FUNCTION own() RETURNS void LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'own code' USING ERRCODE = 'MY001'; END $$",
		"CREATE PROCEDURE ends() LANGUAGE plpgsql AS $$ BEGIN COMMIT; END $$")
	many := statements.Statement{SQL: "SELECT 1", Args: []any{"x", "y", "z"}}
	wrong := addOne("k")
	two := int64(2)
	wrong.Rows = &two
	tests := map[string]struct {
		list []statements.Statement
		code pb.Reason_Code
		text string
	}{
		"a unique key":        {[]statements.Statement{sql("INSERT INTO a VALUES (1, 1, 2)")}, pb.Reason_CONSTRAINT, "statements[0]: 23505"},
		"the second one":      {[]statements.Statement{sql("SELECT 1"), sql("SELECT 'a' + $1", "b")}, pb.Reason_INVALID, "statements[1]: 42725"},
		"no number yet":       {[]statements.Statement{sql("SELECT currval('numbers')")}, pb.Reason_FAILED, "statements[0]: 55000"},
		"a view":              {[]statements.Statement{sql("INSERT INTO sums VALUES (1)")}, pb.Reason_FAILED, "INSTEAD OF INSERT trigger"},
		"with a hint":         {[]statements.Statement{sql("SELECT ids FROM a")}, pb.Reason_INVALID, "Perhaps you meant"},
		"a deferred key":      {[]statements.Statement{sql("INSERT INTO a VALUES (2, 1, 1)")}, pb.Reason_CONSTRAINT, "23505"},
		"two statements":      {[]statements.Statement{sql("SELECT 1; SELECT 2")}, pb.Reason_INVALID, "42601"},
		"too many arguments":  {[]statements.Statement{many}, pb.Reason_INVALID, "08P01"},
		"too few arguments":   {[]statements.Statement{sql("SELECT $1::int")}, pb.Reason_INVALID, "08P01"},
		"the number of rows":  {[]statements.Statement{wrong}, pb.Reason_CONDITION, "2 expected, 1 found"},
		"the function raises": {[]statements.Statement{sql("SELECT refuse()")}, pb.Reason_APPLICATION, "P0001 no more than three"},
		"with its own code":   {[]statements.Statement{sql("SELECT own()")}, pb.Reason_APPLICATION, "MY001 own code"},
		"COMMIT":              {[]statements.Statement{sql("COMMIT")}, pb.Reason_UNSUPPORTED, "leave it out"},
		"COMMIT inside":       {[]statements.Statement{sql("CALL ends()")}, pb.Reason_UNSUPPORTED, "2D000"},
		"DDL":                 {[]statements.Statement{sql("CREATE TABLE b (n int)")}, pb.Reason_UNSUPPORTED, "schema"},
		"a temporary table":   {[]statements.Statement{sql("SELECT 1 INTO TEMP b")}, pb.Reason_UNSUPPORTED, "0A000"},
		"NOTIFY":              {[]statements.Statement{sql("SELECT pg_notify('a', 'b')")}, pb.Reason_UNSUPPORTED, "0A000"},
		"a cursor WITH HOLD":  {[]statements.Statement{sql("DECLARE c CURSOR WITH HOLD FOR SELECT 1")}, pb.Reason_UNSUPPORTED, "DECLARE cannot be part"},
		"a snapshot":          {[]statements.Statement{sql("SELECT pg_export_snapshot()")}, pb.Reason_UNSUPPORTED, "0A000"},
		"two kinds of lock":   {[]statements.Statement{sql("SELECT 1 FROM (SELECT pg_advisory_lock(7), pg_advisory_xact_lock(7)) l")}, pb.Reason_UNSUPPORTED, "0A000"},
		"no payload":          {nil, pb.Reason_INVALID, "statements"},
		"a large result":      {[]statements.Statement{sql("SELECT repeat('x', 70000)")}, pb.Reason_INVALID, "select fewer"},
		"too slow":            {[]statements.Statement{sql("SELECT pg_sleep(60)")}, pb.Reason_TIMEOUT, ""},
	}
	n := uint64(0)
	for name, test := range tests {
		n++
		w := b.work(fmt.Sprintf("t%d", n), n, test.list...)
		t.Run(name, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
			if name == "too slow" {
				ctx, cancel = context.WithTimeout(context.Background(), time.Second)
			}
			defer cancel()
			v, err := s.Prepare(ctx, w)
			if err != nil || v.Kind != pb.Vote_VOTE_ABORTED || v.Code != test.code || !strings.Contains(v.Message, test.text) {
				t.Errorf("%v (%v: %s), %v", v.Kind, v.Code, v.Message, err)
			}
			if retry := strings.Contains(v.Message, retryHint); retry != (test.code == pb.Reason_TIMEOUT) {
				t.Errorf("wrong retry hint: %s", v.Message)
			}
			if strings.Contains(v.Message, server.Password()) {
				t.Errorf("the password is in %s", v.Message)
			}
		})
	}
	b.mustHold(s)
	b.mustCount("k", 0)
	var n2 int
	if err := connect(t, b.dsn).QueryRow(within(t, testTimeout), "SELECT count(*) FROM a").Scan(&n2); err != nil || n2 != 1 {
		t.Errorf("%d rows, %v", n2, err)
	}
}

// A Work function bypasses the payload checks, so PREPARE TRANSACTION rejects its held cursor.
func TestHeldCursorIsAVote(t *testing.T) {
	b, s := openStore(t, Options{Work: func(ctx context.Context, tx pgx.Tx, _ participant.Work) ([]byte, error) {
		_, err := tx.Exec(ctx, "DECLARE c CURSOR WITH HOLD FOR SELECT 1")
		return nil, err
	}})
	if v := b.mustAbort(s, b.work("t", 1), pb.Reason_UNSUPPORTED); !strings.Contains(v.Message, "0A000") {
		t.Error(v.Message)
	}
	b.mustHold(s)
}

func TestConflictsAreVotes(t *testing.T) {
	b, s := openStore(t, Options{})
	b.mustPrepare(s, b.work("a", 1, addOne("k")))
	start := time.Now()
	v := b.mustAbort(s, b.work("b", 2, addOne("k")), pb.Reason_CONFLICT)
	if !strings.Contains(v.Message, "55P03") || !strings.Contains(v.Message, retryHint) {
		t.Error(v.Message)
	}
	if waited := time.Since(start); waited < maxLockWait/2 {
		t.Errorf("it waited only %s for the lock", waited)
	}
}

// At max_prepared_transactions, a branch waits for half of its budget and then votes EXHAUSTED.
func TestCapacityIsAVote(t *testing.T) {
	p := exclusiveServer(t, map[string]string{"max_prepared_transactions": "2", "fsync": "off"})
	b, s := openStoreOn(t, p, Options{})
	b.mustPrepare(s, b.work("a", 1, addOne("a")))
	b.mustPrepare(s, b.work("b", 2, addOne("b")))
	c := b.work("c", 3, addOne("c"))
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	defer cancel()
	v, err := s.Prepare(ctx, c)
	if err != nil || v.Code != pb.Reason_EXHAUSTED {
		t.Fatalf("Prepare = %v, %v; want EXHAUSTED", v, err)
	}
	if !strings.Contains(v.Message, "max_prepared_transactions") || !strings.Contains(v.Message, retryHint) {
		t.Error(v.Message)
	}
	b.mustSettle(s.Commit(within(t, testTimeout), b.work("a", 1, addOne("a")).Ref))
	b.mustPrepare(s, c)
	if s.Capacity() != 2 {
		t.Errorf("capacity %d", s.Capacity())
	}
}

// Commit returns a transient error while another session is committing the branch.
func TestBusyBranchIsTransient(t *testing.T) {
	// The standby does not exist, so a session with synchronous_commit = on blocks in COMMIT PREPARED.
	p := exclusiveServer(t, map[string]string{"fsync": "off", "synchronous_standby_names": "'nobody'", "synchronous_commit": "local"})
	b, s := openStoreOn(t, p, Options{})
	w := b.work("t", 1, addOne("k"))
	b.mustPrepare(s, w)
	direct := connect(t, b.dsn)
	do(t, direct, "SET synchronous_commit = on")
	ended := make(chan error, 1)
	go func() {
		_, err := direct.Exec(within(t, testTimeout), "COMMIT PREPARED '"+s.owner().GID(w.Ref)+"'", pgx.QueryExecModeSimpleProtocol)
		ended <- err
	}()
	other, pid := connect(t, b.dsn), direct.PgConn().PID()
	b.eventually(func() error {
		var waits int
		err := other.QueryRow(within(t, testTimeout), "SELECT count(*) FROM pg_stat_activity WHERE pid = $1 AND wait_event = 'SyncRep'", pid).Scan(&waits)
		if err == nil && waits == 0 {
			err = errors.New("no session waits for the standby")
		}
		return err
	})
	st, err := s.Commit(within(t, testTimeout), w.Ref)
	if !participant.IsTransient(err) || !isCode(err, "55000") {
		t.Errorf("%v (%s), %v", st.Settled, st.Message, err)
	}
	do(t, other, fmt.Sprintf("SELECT pg_cancel_backend(%d)", pid))
	if err := <-ended; err != nil {
		t.Error(err)
	}
	b.mustSettle(s.Commit(within(t, testTimeout), w.Ref))
	b.mustCount("k", 1)
}

// Settling as another role fails with a hint, and the branch stays prepared.
func TestAnotherRoleMayNotEndABranch(t *testing.T) {
	b, s := openStore(t, Options{})
	name := connect(t, b.dsn).Config().Database
	admin := connect(t, server.AdminDSN(name))
	do(t, admin, fmt.Sprintf("CREATE ROLE %s_other LOGIN PASSWORD '%s'", name, server.Password()),
		fmt.Sprintf("GRANT USAGE ON SCHEMA concordat TO %s_other", name), fmt.Sprintf("GRANT ALL ON ALL TABLES IN SCHEMA concordat TO %s_other", name))
	w := b.work("t", 1, addOne("k"))
	b.mustPrepare(s, w)
	other, err := Open(within(t, testTimeout), Options{Name: "suite", DSN: server.DSN(name+"_other", name)})
	if err != nil {
		t.Fatal(err)
	}
	defer other.Close()
	for _, settle := range []func(context.Context, participant.Ref) (participant.Settlement, error){other.Commit, other.Rollback} {
		if st, err := settle(within(t, testTimeout), w.Ref); err == nil || !isCode(err, "42501") || !strings.Contains(err.Error(), "the same role") {
			t.Errorf("%v (%s), %v", st.Settled, st.Message, err)
		}
	}
	b.mustHold(s, w)
}
