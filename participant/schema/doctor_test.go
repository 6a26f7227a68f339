package schema_test

import (
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

func TestLockedTableIsNotChecked(t *testing.T) {
	onBoth(t, func(d *database) {
		a := d.setUpAndServe()
		d.do(d.root, either(d, "BEGIN; LOCK $.migration", "LOCK TABLES $.migration WRITE"))
		defer d.do(d.root, either(d, "ROLLBACK", "UNLOCK TABLES"))

		findings, err := a.Diagnose(d.Context())
		must(d, err)
		results := map[string]string{}
		for _, f := range findings {
			results[f.GetSubject()] = f.GetLevel().String() + " " + f.GetMessage()
			if f.GetLevel() == pb.Finding_BROKEN {
				d.Errorf("doctor finds: %v", f)
			}
		}
		d.mentions(results[either(d, "schema concordat", "schema")], "ADVICE was not checked")
		d.mentions(results[either(d, "max_prepared_transactions", "max_connections")], "FINE") // an earlier check
		d.mentions(results[either(d, "unlogged tables", "FULLTEXT indexes")], "FINE")          // a later one
	})
}

func TestSetupDoctorAndManualAgreeOnDurability(t *testing.T) {
	const subject = "fsync and full_page_writes"
	d := newPostgres(t)
	a := d.setUpAndServe()
	awaitLevel := func(level string) (text string) {
		eventually.True(d, "doctor reports "+level, func() (found bool) {
			text, found = strings.CutPrefix(d.finding(a, subject), level+" ")
			return found
		})
		return text
	}

	for _, setting := range []string{"fsync", "full_page_writes"} {
		d.do(d.root, "ALTER SYSTEM SET "+setting+" = off", "SELECT pg_reload_conf()")
		warning := awaitLevel("ADVICE")
		plan := d.plan()
		d.do(d.root, "ALTER SYSTEM RESET "+setting, "SELECT pg_reload_conf()")
		awaitLevel("FINE")

		must(d, plan.Err())
		d.mentions(plan.Warnings, warning)
	}
}

// The agent's role rotates as in "Rotating users" of databases.md. A grant of the new login to that role would be circular.
func TestLoginOfTheAgentIsNoApplication(t *testing.T) {
	d := newPostgres(t)
	a := d.setUpAndServe()
	d.do(d.root, "ALTER ROLE $DB_agent INHERIT", "CREATE ROLE $DB_lease LOGIN IN ROLE $DB_agent",
		"GRANT INSERT ON item TO $DB_agent", "CREATE ROLE $DB_other LOGIN", "GRANT INSERT ON item TO $DB_other")

	for _, advice := range []string{d.finding(a, "application roles"), strings.Join(d.plan().Warnings, "\n")} {
		if d.mentions(advice, "$DB_other"); strings.Contains(advice, d.expand("$DB_lease")) {
			d.Errorf("the advice names the agent's own login: %s", advice)
		}
	}
}
