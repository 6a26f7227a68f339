package mysql

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

// The database denies what the check of statements misses, before and after the branch has written its entry.
func TestCallersCannotReachTheJournal(t *testing.T) {
	t.Parallel()
	dsn, _ := newDatabase(t)
	m := open(t, Options{DSN: dsn})
	before, err := m.Identity(t.Context())
	must(t, err)
	for _, statement := range []string{
		"UPDATE %s./*!50000concordat_participant*/ SET term = 1000000",
		"SELECT * FROM %s./*!50000concordat_participant*/ FOR UPDATE",
		"DELETE FROM %s./*!50000concordat_entry*/",
		"INSERT INTO %s./*!50000concordat_overlay*/ VALUES ('p', 't', '')",
		"INSERT INTO %s./*!50000concordat_open*/ VALUES ('p', 0, 't', 0)",
	} {
		mustAbort(t, m, next(plain(fmt.Sprintf(statement, m.server.Journal()))), pb.Reason_FAILED, "1142")
	}
	for statement, code := range map[string]pb.Reason_Code{
		"SET ROLE %s":                           pb.Reason_UNSUPPORTED,
		"/*!50000 SET ROLE %s */":               pb.Reason_UNSUPPORTED,
		"EXECUTE IMMEDIATE 'SET ROLE %s'":       pb.Reason_UNSUPPORTED,
		"BEGIN NOT ATOMIC SET ROLE %s; END":     pb.Reason_UNSUPPORTED,
		"SELECT 1; SET ROLE %s":                 pb.Reason_INVALID,
		"call_: BEGIN SET ROLE %s; END":         pb.Reason_INVALID,
		"SELECT /*!50000get_lock*/('%s', 0)":    pb.Reason_UNSUPPORTED,
		"CALL sys.execute_prepared_stmt('-%s')": pb.Reason_FAILED,
	} {
		mustAbort(t, m, next(plain(fmt.Sprintf(statement, m.server.Journal()))), code)
	}
	if after, err := m.Identity(t.Context()); err != nil || after != before {
		t.Errorf("the identity changed from %v to %v, %v", before, after, err)
	}
}

func TestCallersCannotSeeOtherUsers(t *testing.T) {
	t.Parallel()
	dsn, _ := newDatabase(t)
	m := open(t, Options{DSN: dsn})
	other, err := mariaDB.Admin().Conn(t.Context())
	must(t, err)
	defer other.Close()
	mustRun(t, m, next(branchtest.Rows(0, "SELECT info FROM information_schema.processlist WHERE user <> SUBSTRING_INDEX(USER(), '@', 1)")))
	mustAbort(t, m, next(plain("SELECT trx_query FROM information_schema.innodb_trx")), pb.Reason_FAILED, "PROCESS")
}

// An administrator who follows Open's errors gets a participant that starts and has no findings.
func TestAdviceOfOpenWorks(t *testing.T) {
	t.Parallel()
	const database = "a long name, with `quotes` and 100%"
	const user = "advised@'127.0.0.1'"
	admin := mariaDB.Admin()
	mustExec(t, admin, "CREATE DATABASE "+myschema.Quote(database), "CREATE USER "+user+" IDENTIFIED BY '"+mariaDB.Password()+"'",
		"GRANT SELECT ON "+myschema.Quote(database)+".* TO "+user, "GRANT PROCESS ON *.* TO "+user)
	options := Options{Name: "p", DSN: mariaDB.DSN("advised", mariaDB.Password(), strings.ReplaceAll(database, "%", "%25"))}
	if err := tryOpen(t, options); !errors.Is(err, schema.ErrNotSetUp) || !strings.Contains(err.Error(), "--agent-user advised") {
		t.Fatalf("got %v, want advice to run the setup", err)
	}
	must(t, mariaDB.Setup(t.Context(), databaseOf(options.DSN), schema.Options{AgentUser: "advised"}))
	mustExec(t, admin, regexp.MustCompile("REVOKE PROCESS[^;]*").FindString(fmt.Sprint(tryOpen(t, options))))
	m := open(t, options)
	mustRun(t, m, next(plain("SELECT 1")))

	// Privileges that are granted later show in Diagnose. They stop only a participant that executes callers' statements.
	for subject, grant := range map[string]string{
		"journal":            "UPDATE (term) ON " + m.server.Table("concordat_participant"),
		"performance_schema": "SELECT ON performance_schema.*",
		"PROCESS":            "PROCESS ON *.*",
	} {
		mustExec(t, admin, "GRANT "+grant+" TO "+user)
		findings, err := m.Diagnose(t.Context())
		must(t, err)
		var broken []string
		for _, f := range findings {
			if f.GetLevel() == pb.Finding_BROKEN {
				broken = append(broken, f.GetSubject())
			}
		}
		if err := tryOpen(t, options); strings.Join(broken, ",") != subject || err == nil {
			t.Errorf("with %s: broken %q, Open returned %v", grant, broken, err)
		}
		must(t, tryOpen(t, Options{Name: "p", DSN: options.DSN, Work: count}))
		mustExec(t, admin, "REVOKE "+grant+" FROM "+user)
	}
}

// A Work has the user's default roles, but never the journal's.
func TestWorkKeepsDefaultRoles(t *testing.T) {
	t.Parallel()
	dsn, _ := newDatabase(t)
	name := databaseOf(dsn)
	user := name + "@'127.0.0.1'"
	role := name + "_role"
	journal := "concordat_" + name
	mustExec(t, mariaDB.Admin(), "CREATE ROLE "+role, "GRANT "+role+" TO "+user)
	for defaults, want := range either(
		map[string]string{role + " FOR ": role, journal + " FOR ": "NONE"},
		map[string]string{role + ", " + journal + " TO ": "`" + role + "`@`%`", journal + " TO ": "NONE"},
	) {
		mustExec(t, mariaDB.Admin(), "SET DEFAULT ROLE "+defaults+user)
		m := open(t, Options{DSN: dsn, Work: func(ctx context.Context, c *sql.Conn, _ participant.Work) (roles []byte, err error) {
			err = c.QueryRowContext(ctx, "SELECT COALESCE(CURRENT_ROLE(), 'NONE')").Scan(&roles)
			return roles, err
		}})
		if got := mustRun(t, m, branchtest.NextRaw("")); got != want {
			t.Errorf("with the default role %s: %s, want %s", defaults+user, got, want)
		}
	}
}

// The guide's statements limit callers to a stored procedure.
func TestGuideLimitsCallersToProcedures(t *testing.T) {
	t.Parallel()
	guide, err := os.ReadFile("../../docs/guides/sql-payloads.md")
	must(t, err)
	recipe := regexp.MustCompile("(?s)### In MariaDB and MySQL.*?```sql\n(.*?)```").FindSubmatch(guide)[1]
	mustExec(t, mariaDB.Admin(), "CREATE DATABASE bank")
	must(t, mariaDB.Setup(t.Context(), "bank", schema.Options{AgentUser: "checkout", AgentPassword: mariaDB.Password()}))
	script := strings.NewReplacer("DELIMITER //\n", "", "//\nDELIMITER ;", ";").Replace(string(recipe))
	for statement := range strings.SplitSeq(strings.ReplaceAll(script, ";\n ", "; "), ";\n") { // only bodies are indented
		if statement != "" {
			mustExec(t, mariaDB.Admin(), statement)
		}
	}
	mustExec(t, mariaDB.Admin(), "INSERT INTO bank.account VALUES ('ann', 100)")
	m := open(t, Options{DSN: mariaDB.DSN("checkout", mariaDB.Password(), "bank")})
	mustRun(t, m, next(plain("CALL charge(?, ?)", "ann", 30)))
	mustAbort(t, m, next(plain("CALL charge(?, ?)", "ann", 71)), pb.Reason_APPLICATION, "refused")
	mustAbort(t, m, next(plain("CALL charge(?, ?)", "ann", -1)), pb.Reason_APPLICATION, "refused")
	mustAbort(t, m, next(plain("UPDATE account SET balance = 1000000")), pb.Reason_FAILED, "1142")
	mustAbort(t, m, next(plain("SELECT * FROM account")), pb.Reason_FAILED, "1142")
	var balance int
	if err := mariaDB.Admin().QueryRow("SELECT balance FROM bank.account").Scan(&balance); err != nil || balance != 70 {
		t.Errorf("the balance is %d, %v; want 70", balance, err)
	}
}
