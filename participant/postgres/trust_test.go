package postgres

import (
	"os"
	"regexp"
	"testing"

	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
	"github.com/concordat-tx/concordat/test/support/dbserver"
)

func TestWithoutWork(t *testing.T) {
	b, before := openStore(t, Options{})
	s, err := open(within(t), Options{Name: "suite", DSN: b.dsn})
	must(t, err)
	t.Cleanup(func() { _ = s.Close() })
	prepared := next(addOne("a"))
	result := mustPrepare(t, before, prepared)

	mustAbort(t, s, next(addOne("b")), pb.Reason_UNSUPPORTED, "Options.Work")
	if again := mustPrepare(t, s, prepared); again != result {
		t.Errorf("the repeated vote has the result %s, want %s", again, result)
	}
	mustSettle(t, s.Commit, prepared, done)
	b.mustCount("a", 1)
	b.mustCount("b", 0)
}

// Sessions that run a Work have the application's search path. Here every name on it is a shadow, so each of the agent's
// statements fails, and is logged, unless it qualifies all its names.
func TestAgentIgnoresTheSearchPath(t *testing.T) {
	for _, isolation := range []string{"read committed", "serializable"} {
		for _, run := range []Work{Statements, stepwise} {
			b := newFixture(t, server)
			must(t, server.ShadowCatalog(within(t), b.name))
			b.do("CREATE TABLE item (n int)", "ALTER ROLE "+b.name+" SET search_path = "+dbserver.ShadowPath,
				"ALTER ROLE "+b.name+" SET default_transaction_isolation = '"+isolation+"'")
			s, err := b.open(within(t), Options{Work: run, MaxBranches: 1, prepareAtOnce: true})
			must(t, err)
			branchtest.Bind(t, s)

			insert, returning := rows(1, "INSERT INTO item VALUES (1)"), rows(1, "INSERT INTO item VALUES (1) RETURNING n")
			mustRun(t, s, next(insert))
			mustRun(t, s, next(returning))
			mustAbort(t, s, next(rows(2, insert.SQL)), pb.Reason_CONDITION)

			// A second attempt finds the entry of the first.
			first, second := work("again", 1, insert), work("again", 2, insert)
			mustPrepare(t, s, first)
			mustSettle(t, s.Rollback, first, done)
			mustRun(t, s, second)

			mustRun(t, s, next(insert)) // it waits until the only session has been reset
			if failed := dbserver.ShadowError.FindAllString(server.Tail(1<<30), -1); len(failed) > 0 {
				t.Fatalf("%s: %q", isolation, failed)
			}
		}
	}
}

// The recipe of the guide lets a caller use the procedure, and nothing else of the application.
func TestRoleLimitedToProcedures(t *testing.T) {
	guide, err := os.ReadFile("../../docs/guides/sql-payloads.md")
	must(t, err)
	recipe := regexp.MustCompile("(?s)### In PostgreSQL.*?```sql(.*?)```").FindSubmatch(guide)[1]
	do(t, connect(t, server.AdminDSN("postgres")), "DROP DATABASE IF EXISTS bank WITH (FORCE)", "DROP ROLE IF EXISTS bank_owner, checkout",
		"CREATE ROLE bank_owner", "CREATE DATABASE bank OWNER bank_owner")
	t.Cleanup(func() { rollBackAll(t, server, "bank") })
	admin := connect(t, server.AdminDSN("bank"))
	do(t, admin, "SET ROLE bank_owner", "CREATE TABLE acct AS SELECT 'ann' AS id, 100 AS balance",
		"CREATE FUNCTION earlier() RETURNS void SECURITY DEFINER LANGUAGE sql AS 'DELETE FROM acct'", "RESET ROLE")
	must(t, server.Setup(within(t), "bank", schema.Options{AgentUser: "checkout", AgentPassword: server.Password(), Participants: []string{"checkout", "other"}}))
	do(t, admin, string(recipe), "RESET search_path")
	do(t, admin, "CREATE FUNCTION later() RETURNS void SECURITY DEFINER LANGUAGE sql AS 'DELETE FROM acct'")
	s := mustOpen(t, Options{Name: "checkout", DSN: server.DSN("checkout", "bank")})
	other := mustOpen(t, Options{Name: "other", DSN: server.AdminDSN("bank")})
	branchtest.Bind(t, s)
	branchtest.Bind(t, other)

	mustRun(t, s, next(sql("CALL debit($1, $2)", "ann", 30)))
	undone := next(sql("CALL debit($1, $2)", "ann", 30), sql("SELECT 1"))
	mustPrepare(t, s, undone)
	mustSettle(t, s.Rollback, undone, done)
	mustAbort(t, s, next(sql("CALL debit($1, $2)", "ann", -30)), pb.Reason_APPLICATION, "cannot debit")
	for _, forbidden := range []string{
		"UPDATE acct SET balance = 1000000", "SELECT * FROM acct", "SELECT earlier()", "SELECT later()",
		"SELECT 1 AS x INTO mine", "SELECT 1 AS x INTO TEMPORARY mine", "SELECT set_config('role', 'bank_owner', true)",
	} {
		mustAbort(t, s, next(sql(forbidden)), pb.Reason_FAILED, "permission denied")
	}
	if balance := number(t, admin, "SELECT balance FROM acct"); balance != 70 {
		t.Errorf("the balance is %d, want 70", balance)
	}
	mustPrepare(t, other, next(sql("SELECT 'a result of another party'")))
	mustRun(t, s, next(rows(0, "SELECT id FROM concordat/**/.overlay WHERE participant = 'other'")))
	do(t, admin, "RESET ROLE", "INSERT INTO concordat.marker VALUES ('other', 'a marker of another party')")
	mustRun(t, s, next(rows(0, "SELECT branch FROM concordat/**/.marker")))
	// A lock on that row would keep the other participant from following a new leader.
	mustRun(t, s, next(rows(0, "SELECT name FROM concordat/**/.participant WHERE name = 'other' FOR UPDATE")))
}
