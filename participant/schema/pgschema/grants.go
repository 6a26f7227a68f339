package pgschema

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/schema"
)

const (
	wholeSchema = "SCHEMA concordat"
	allRoutines = "ALL ROUTINES IN SCHEMA concordat"
)

// Grants lists the privileges on Concordat's objects. Setup grants and restores them, doctor checks them, and a test
// compares them with the manual.
//
// A branch may assume any role, such as a tenant's, and then calls the routines as that role. So setup gives the
// applications' privileges to PUBLIC. check_branch and mark_branch admit only this database's applications.
var Grants = []schema.Grant{
	{To: schema.Applications, Privileges: "USAGE", On: wholeSchema},
	{To: schema.Applications, Privileges: "EXECUTE", On: allRoutines},
	{To: schema.Applications, Privileges: "SELECT (participant)", On: "concordat.owner"}, // for the error message of begin_branch
	{To: schema.Applications, Privileges: "SELECT", On: "concordat.setting"},
	{To: schema.Applications, Privileges: "SELECT", On: "concordat.acceptance"},
	{To: schema.Applications, Privileges: "SELECT, INSERT, DELETE", On: "concordat.boundary"}, // PostgreSQL 18 runs its trigger as the role that inserts

	{To: schema.Agent, Privileges: "USAGE", On: wholeSchema},
	{To: schema.Agent, Privileges: "SELECT", On: "concordat.migration"},
	{To: schema.Agent, Privileges: "SELECT", On: "concordat.acceptance"},
	{To: schema.Agent, Privileges: "SELECT", On: "concordat.closed_instance"},
	{To: schema.Agent, Privileges: schema.AllRows, On: "concordat.participant"},
	{To: schema.Agent, Privileges: schema.AllRows, On: "concordat.owner"},
	{To: schema.Agent, Privileges: schema.AllRows, On: "concordat.entry"},
	{To: schema.Agent, Privileges: schema.AllRows, On: "concordat.overlay"},
	{To: schema.Agent, Privileges: schema.AllRows, On: "concordat.marker"},
}

// sqlHolds returns the condition that a role, which is a SQL expression, has the privileges of a grant.
func sqlHolds(role string, grant schema.Grant) string {
	var conditions []string
	for privilege := range strings.SplitSeq(grant.Privileges, ", ") {
		privilege, column, hasColumn := strings.Cut(strings.TrimSuffix(privilege, ")"), " (")
		condition := fmt.Sprintf("has_table_privilege(%s, '%s', '%s')", role, grant.On, privilege)
		switch {
		case grant.On == wholeSchema:
			condition = fmt.Sprintf("has_schema_privilege(%s, 'concordat', '%s')", role, privilege)
		case grant.On == allRoutines:
			condition = fmt.Sprintf("(SELECT bool_and(has_function_privilege(%s, oid, '%s')) FROM pg_proc WHERE pronamespace = 'concordat'::regnamespace)", role, privilege)
		case hasColumn:
			condition = fmt.Sprintf("has_column_privilege(%s, '%s', '%s', '%s')", role, grant.On, column, privilege)
		}
		conditions = append(conditions, condition)
	}
	return strings.Join(conditions, " AND ")
}

// SQLApplicationGrants returns rows for VALUES, one for each of the applications' grants: whether a role holds it, and the
// statement that grants it. role and name are SQL expressions.
func SQLApplicationGrants(role, name string) string {
	var rows []string
	for _, grant := range Grants {
		if grant.To == schema.Applications {
			rows = append(rows, fmt.Sprintf("(%s, format('GRANT %s TO %%I', %s))", sqlHolds(role, grant), grant, name))
		}
	}
	return strings.Join(rows, ", ")
}

// sqlLackingRoles returns a query for those of the roles that lack a grant. roles is a SQL expression for an array of names,
// and ifMissing is the answer for a role that does not exist.
func sqlLackingRoles(roles string, grant schema.Grant, ifMissing bool) string {
	return fmt.Sprintf("SELECT role FROM unnest(%s) AS role WHERE CASE WHEN role = 'public' OR role IN (SELECT rolname FROM pg_roles) THEN NOT (%s) ELSE %t END",
		roles, sqlHolds("role", grant), ifMissing)
}

// sqlApplicationGrantees selects the roles that get the applications' privileges in an existing schema. An administrator may
// have revoked the schema from PUBLIC, and pg_restore --no-acl leaves that grant out. The privileges then go to the agent
// $2, to the applications $1, and to every role that was given the schema.
const sqlApplicationGrantees = `SELECT CASE WHEN has_schema_privilege('public', 'concordat', 'USAGE') THEN '{public}' ELSE ARRAY(
	SELECT $2::text
	UNION SELECT rolname::text FROM pg_roles WHERE rolname = ANY ($1)
	UNION SELECT rolname::text FROM pg_namespace, aclexplode(nspacl), pg_roles r WHERE nspname = 'concordat' AND r.oid = grantee AND grantee <> nspowner
	ORDER BY 1) END`

// planGrants gives the applications and the agent their privileges.
func (p *planner) planGrants(ctx context.Context) error {
	grantees := map[schema.Grantee][]string{schema.Applications: {"public"}, schema.Agent: {p.agent.name}}
	if p.schemaExists() {
		var roles []string
		if err := p.conn.QueryRow(ctx, sqlApplicationGrantees, slices.Concat(p.options.AppUsers, p.earlierAppUsers), p.agent.name).Scan(&roles); err != nil {
			return err
		}
		grantees[schema.Applications] = roles
	}

	for _, grant := range Grants {
		roles := slices.Clone(grantees[grant.To])
		if p.isUpToDate && grant.To == schema.Applications { // a needless GRANT would make every session plan its calls again
			if err := p.conn.QueryRow(ctx, "SELECT ARRAY("+sqlLackingRoles("$1::text[]", grant, true)+")", roles).Scan(&roles); err != nil {
				return err
			}
		}

		for _, role := range roles {
			grantee := quoteName(role)
			if role == "public" {
				grantee = "PUBLIC"
			}
			p.Add("GRANT %s TO %s", grant, grantee)
		}
	}
	return nil
}

// DiagnoseGrants adds a finding if the agent or an application lacks one of the grants. It follows DiagnoseSchema, and
// reports whether the agent has the privileges that the other checks need.
func DiagnoseGrants(ctx context.Context, conn *pgx.Conn, f *sqlbranch.Findings) (mayGoOn bool, err error) {
	find := func(roles string, grantees ...schema.Grantee) (missing []string, err error) {
		var queries []string
		for _, grant := range Grants {
			if !slices.Contains(grantees, grant.To) {
				continue
			}
			for privilege := range strings.SplitSeq(grant.Privileges, ", ") {
				one := schema.Grant{Privileges: privilege, On: grant.On}
				queries = append(queries, fmt.Sprintf("SELECT role || ' lacks %s' FROM (%s) AS lacking", one, sqlLackingRoles(roles, one, false)))
			}
		}
		err = conn.QueryRow(ctx, "SELECT ARRAY("+strings.Join(queries, " UNION ALL ")+")", pgx.QueryExecModeExec).Scan(&missing)
		return missing, err
	}

	missing, err := find("ARRAY[current_user]", schema.Agent, schema.Applications) // the agent calls the routines too
	if err != nil {
		return false, err
	}

	var mayList bool
	if err := conn.QueryRow(ctx, "SELECT has_function_privilege('concordat.app_users()', 'EXECUTE')", pgx.QueryExecModeExec).Scan(&mayList); err != nil {
		return false, err
	}
	var ofApplications []string
	if mayList {
		ofApplications, err = find("array_remove(concordat.app_users(), current_user)", schema.Applications)
	}
	schema.DiagnoseGrants(f, append(ofApplications, missing...))
	return len(missing) == 0, err
}
