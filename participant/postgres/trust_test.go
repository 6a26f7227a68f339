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

// These tests check that neither a caller's payload nor an application's database objects gain more power than intended.

// An agent without a Work refuses new payloads. It must still finish a branch that an agent with a Work has prepared.
func TestWithoutWork(t *testing.T) {
	db, withWork := openStore(t, Options{})
	withoutWork, err := open(within(t), Options{Name: "suite", DSN: db.dsn})
	must(t, err)
	t.Cleanup(func() { _ = withoutWork.Close() })

	prepared := next(addOne("a"))
	result := mustPrepare(t, withWork, prepared)

	mustAbort(t, withoutWork, next(addOne("b")), pb.Reason_UNSUPPORTED, "Options.Work")
	db.mustCount("b", 0)

	if again := mustPrepare(t, withoutWork, prepared); again != result {
		t.Errorf("the repeated vote has the result %s, want %s", again, result)
	}
	mustSettle(t, withoutWork.Commit, prepared, done)
	db.mustCount("a", 1)
}

// A session that runs a Work uses the application's search path. If one of the agent's own statements contained an
// unqualified name, the application could substitute its own object. This test shadows the system catalog with objects
// that raise an error, runs each kind of branch, and then searches the server's log for that error.
func TestAgentIgnoresTheSearchPath(t *testing.T) {
	for _, isolation := range []string{"read committed", "serializable"} {
		for _, execute := range []Work{Statements, stepwise} {
			db := newFixture(t, server)
			must(t, server.ShadowCatalog(within(t), db.name))
			db.do(
				"CREATE TABLE item (n int)",
				"ALTER ROLE "+db.name+" SET search_path = "+dbserver.ShadowPath,
				"ALTER ROLE "+db.name+" SET default_transaction_isolation = '"+isolation+"'",
			)
			agent, err := db.open(within(t), Options{Work: execute, MaxBranches: 1, prepareAtOnce: true})
			must(t, err)
			branchtest.Bind(t, agent)

			runEachKindOfBranch(t, agent)
			if failed := dbserver.ShadowError.FindAllString(server.Tail(1<<30), -1); len(failed) > 0 {
				t.Fatalf("at %s, the agent has used shadowed names: %q", isolation, failed)
			}
		}
	}
}

func runEachKindOfBranch(t *testing.T, agent *store) {
	const insertSQL = "INSERT INTO item VALUES (1)"
	insert := rows(1, insertSQL)
	withResult := rows(1, insertSQL+" RETURNING n")
	wrongRowCount := rows(2, insertSQL)

	mustRun(t, agent, next(insert))
	mustRun(t, agent, next(withResult))
	mustAbort(t, agent, next(wrongRowCount), pb.Reason_CONDITION)

	// A second attempt of a transaction must read the journal entry of the first.
	firstAttempt := work("again", 1, insert)
	mustPrepare(t, agent, firstAttempt)
	mustSettle(t, agent.Rollback, firstAttempt, done)
	mustRun(t, agent, work("again", 2, insert))

	// The agent resets its only session in the background. This branch waits until those statements have run too.
	mustRun(t, agent, next(insert))
}

// The guide shows how to limit an agent's role to one stored procedure. Payloads must then have no other access.
func TestRoleLimitedToProcedures(t *testing.T) {
	setUpBankAsInTheGuide(t)
	admin := connect(t, server.AdminDSN("bank"))
	limited := mustOpen(t, Options{Name: "checkout", DSN: server.DSN("checkout", "bank")})
	other := mustOpen(t, Options{Name: "other", DSN: server.AdminDSN("bank")})
	branchtest.Bind(t, limited)
	branchtest.Bind(t, other)

	// A call of the procedure can commit, roll back, or be rejected by the procedure itself.
	debit := sql("CALL debit($1, $2)", "ann", 30)
	mustRun(t, limited, next(debit))
	rolledBack := next(debit, sql("SELECT 1"))
	mustPrepare(t, limited, rolledBack)
	mustSettle(t, limited.Rollback, rolledBack, done)
	mustAbort(t, limited, next(sql("CALL debit($1, $2)", "ann", -30)), pb.Reason_APPLICATION, "cannot debit")

	for _, forbidden := range []string{
		"UPDATE acct SET balance = 1000000",
		"SELECT * FROM acct",
		"SELECT earlier()",
		"SELECT later()",
		"SELECT 1 AS x INTO mine",
		"SELECT 1 AS x INTO TEMPORARY mine",
		"SELECT set_config('role', 'bank_owner', true)",
	} {
		mustAbort(t, limited, next(sql(forbidden)), pb.Reason_FAILED, "permission denied")
	}
	if balance := number(t, admin, "SELECT balance FROM acct"); balance != 70 {
		t.Errorf("the balance is %d, want 70 after one committed debit", balance)
	}

	// The rows of another participant in Concordat's own tables are invisible. The empty SQL comments bypass the agent's
	// check of the statement text, so that the database's privileges are what is tested.
	mustPrepare(t, other, next(sql("SELECT 'a result of another party'")))
	do(t, admin, "INSERT INTO concordat.marker VALUES ('other', 'a marker of another party')")
	for _, query := range []string{
		"SELECT id FROM concordat/**/.overlay WHERE participant = 'other'",
		"SELECT branch FROM concordat/**/.marker",
		// A lock on this row would keep the other participant from following a new leader.
		"SELECT name FROM concordat/**/.participant WHERE name = 'other' FOR UPDATE",
	} {
		mustRun(t, limited, next(rows(0, query)))
	}
}

// setUpBankAsInTheGuide creates the database bank, in which Ann's balance is 100, and runs the guide's SQL there. The
// functions earlier and later delete all accounts. One is created before that SQL runs, and the other after it.
func setUpBankAsInTheGuide(t *testing.T) {
	guide, err := os.ReadFile("../../docs/guides/sql-payloads.md")
	must(t, err)
	recipe := regexp.MustCompile("(?s)### In PostgreSQL.*?```sql(.*?)```").FindSubmatch(guide)[1]

	do(t, connect(t, server.AdminDSN("postgres")),
		"DROP DATABASE IF EXISTS bank WITH (FORCE)",
		"DROP ROLE IF EXISTS bank_owner, checkout",
		"CREATE ROLE bank_owner",
		"CREATE DATABASE bank OWNER bank_owner",
	)
	t.Cleanup(func() { rollBackAll(t, server, "bank") })

	admin := connect(t, server.AdminDSN("bank"))
	do(t, admin,
		"SET ROLE bank_owner",
		"CREATE TABLE acct AS SELECT 'ann' AS id, 100 AS balance",
		"CREATE FUNCTION earlier() RETURNS void SECURITY DEFINER LANGUAGE sql AS 'DELETE FROM acct'",
		"RESET ROLE",
	)

	options := schema.Options{AgentUser: "checkout", AgentPassword: server.Password(), Participants: []string{"checkout", "other"}}
	must(t, server.Setup(within(t), "bank", options))
	do(t, admin, string(recipe), "RESET search_path")
	do(t, admin, "CREATE FUNCTION later() RETURNS void SECURITY DEFINER LANGUAGE sql AS 'DELETE FROM acct'")
}
