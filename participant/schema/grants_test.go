package schema_test

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
)

// grantsTable returns the manual's table for a list. Neighbors with the same privileges share a row.
func grantsTable(grants []schema.Grant) string {
	table := "| grantee | privileges | on |\n|---|---|---|"
	for i, grant := range grants {
		if i > 0 && grant.To == grants[i-1].To && grant.Privileges == grants[i-1].Privileges {
			table = fmt.Sprintf("%s, `%s` |", strings.TrimSuffix(table, " |"), grant.On)
		} else {
			table += fmt.Sprintf("\n| %s | %s | `%s` |", grant.To, grant.Privileges, grant.On)
		}
	}
	return table + "\n\n"
}

func TestManualListsTheGrants(t *testing.T) {
	page, err := os.ReadFile(root + "/docs/operate/databases.md")
	must(t, err)
	for _, grants := range [][]schema.Grant{pgschema.Grants, myschema.Grants} {
		if table := grantsTable(grants); !strings.Contains(string(page), table) {
			t.Errorf("docs/operate/databases.md must have this table:\n%s", table)
		}
	}
}

func TestDoctorFindsAndSetupRestoresEachGrant(t *testing.T) {
	onBoth(t, func(d *database) {
		d.setUpAndServe()
		app := either(d, "PUBLIC", "$DB@'"+strings.TrimPrefix(d.text(d.app, "SELECT CURRENT_USER"), d.name+"@")+"'")
		for _, grant := range either(d, pgschema.Grants, myschema.Grants) {
			a := d.serve()
			if found := d.finding(a, "grants"); found != "" {
				d.Fatalf("before the loss of %v: %s", grant, found)
			}

			grantee := map[schema.Grantee]string{schema.Applications: app, schema.Agent: either(d, "$DB_agent", "concordat_$DB")}[grant.To]
			revoke := fmt.Sprintf("REVOKE %s ON %s%s FROM %s", grant.Privileges, either(d, "", "concordat_$DB."), grant.On, grantee)
			d.do(d.root, revoke)

			// In PostgreSQL, the agent keeps what PUBLIC has. In MySQL, it may not read the grants of applications.
			isHidden := either(d, grant.To == schema.Agent && (grant.Privileges == "USAGE" || grant.On == "concordat.acceptance"), grant.To == schema.Applications)
			if findings, err := a.Diagnose(d.Context()); !isHidden {
				d.mentions(fmt.Sprint(findings, err), "concordat database setup")
			}

			must(d, d.setup())
			must(d, a.Close())
		}
		d.commit(d.serve(), d.prepare())
	})
}

// After a restore without privileges, setup gives them to the applications that it knows, and not to every role.
func TestSetupRespectsARevokeFromPublic(t *testing.T) {
	d := newPostgres(t)
	a := d.setUpAndServe()
	d.do(d.root, "CREATE ROLE $DB_tenant", "CREATE ROLE $DB_stranger", "GRANT USAGE ON SCHEMA concordat TO $DB_tenant",
		"REVOKE ALL ON SCHEMA concordat FROM PUBLIC", "REVOKE ALL ON ALL TABLES IN SCHEMA concordat FROM PUBLIC")
	d.mentions(d.finding(a, "grants"), "BROKEN", "$DB lacks USAGE ON SCHEMA concordat", "$DB lacks INSERT ON concordat.boundary", "$DB_agent lacks SELECT ON concordat.setting")

	d.options.AppUsers = nil
	for _, d.source = range []schema.Source{d.source, d.laterRoutines()} {
		must(d, d.setup())
		d.want(d.root, "SELECT has_table_privilege(role, 'concordat.boundary', 'INSERT')::text FROM unnest('{$DB, $DB_tenant, $DB_stranger}'::text[]) AS role", "true\ntrue\nfalse")
	}
	if found := d.finding(a, "grants"); found != "" {
		d.Error(found)
	}
	d.commit(a, d.prepare())
}
