package pgschema

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/participant/schema"
)

// This file has the steps of a setup that maintain concordat.app_users(), the list of the database's applications.

// planAppUsers lets the applications write markers in this database, and warns of the users who remain excluded.
func (p *planner) planAppUsers(ctx context.Context) error {
	added := slices.Clone(p.options.AppUsers)
	if p.options.AdmitsAnyUser {
		added = append(added, "public")
	}

	var earlier, unnamed []string
	if p.schemaExists() && p.Err() == nil {
		var isEnforced bool
		var err error
		if earlier, isEnforced, err = p.readAppUsers(ctx); err != nil {
			return fmt.Errorf("list the applications of earlier setups: %w", err)
		}

		p.earlierAppUsers = earlier

		if p.From < p.To && !isEnforced && !p.options.AdmitsAnyUser {
			var ofOtherAgents []string
			if err := p.conn.QueryRow(ctx, sqlUnnamedApplications, p.agent.name, slices.Concat(added, earlier)).Scan(&unnamed, &ofOtherAgents); err != nil {
				return fmt.Errorf("find the applications that use the database: %w", err)
			}
			if len(unnamed) > 0 {
				p.Problems = append(p.Problems, &schema.UnnamedApplications{Roles: unnamed})
			}

			// The administrator must not be told to name these, because --app-user would also grant them to this agent.
			if len(ofOtherAgents) > 0 {
				p.Warn("these roles take part through another agent of this database, and remain its applications: %s", strings.Join(ofOtherAgents, ", "))
				added = append(added, ofOtherAgents...)
			}
		}
	}

	var literals []string
	for _, name := range added {
		literals = append(literals, "'"+strings.ReplaceAll(name, "'", "''")+"'")
	}
	p.Add("CALL concordat.add_app_users(ARRAY[%s]::name[])", strings.Join(literals, ", "))
	return p.warnOfExcluded(ctx, slices.Concat(added, earlier, unnamed))
}

// readAppUsers returns the roles that earlier setups have listed, and whether the routines admit only those. They admit
// every role after 'concordat dev', and in the form of schema version 1 that has no list. The setup of that form
// may also have replaced the routines of a database that has a list.
func (p *planner) readAppUsers(ctx context.Context) (roles []string, isEnforced bool, err error) {
	var hasList bool
	err = p.conn.QueryRow(ctx, `SELECT to_regprocedure('concordat.app_users()') IS NOT NULL,
	EXISTS (SELECT FROM pg_proc WHERE pronamespace = 'concordat'::regnamespace AND proname = 'mark_branch' AND strpos(prosrc, 'is_application') > 0)`).
		Scan(&hasList, &isEnforced)
	if err != nil || !hasList {
		return nil, false, err
	}

	err = p.conn.QueryRow(ctx, "SELECT concordat.app_users()::text[]").Scan(&roles)
	named := slices.DeleteFunc(slices.Clone(roles), func(role string) bool { return role == "public" })
	return named, isEnforced && len(named) == len(roles), err
}

// sqlUnnamedApplications selects the roles to add to the list $2, so that it admits every user who can now prepare a branch
// here. It returns those that are granted to the agent $1, and those of the database's other agents.
//
// An agent may serve several databases, and by default every role may connect to all of them. So a role counts only if it can
// reach this database's data. Reading is enough, because a serializable run prepares the branches that only read.
var sqlUnnamedApplications = `WITH agent AS (
	SELECT oid FROM pg_roles WHERE rolname = $1 OR rolname IN (SELECT agent_role FROM concordat.owner)
), role AS MATERIALIZED (
	SELECT r.oid, rolname, rolcanlogin,
		EXISTS (SELECT FROM agent WHERE pg_has_role(agent.oid, r.oid, ` + sqlSetRolePrivilege + `)) AS is_settleable,
		EXISTS (SELECT FROM pg_auth_members WHERE roleid = r.oid AND member IN (SELECT oid FROM agent)) AS is_granted,
		EXISTS (SELECT FROM pg_roles app WHERE app.rolname = ANY ($2) AND pg_has_role(r.oid, app.oid, 'MEMBER')) AS is_listed
	FROM pg_roles r
	WHERE NOT starts_with(rolname, 'pg_') AND NOT EXISTS (SELECT FROM agent WHERE pg_has_role(r.oid, agent.oid, 'MEMBER'))
), unlisted_login AS MATERIALIZED (
	SELECT * FROM role WHERE rolcanlogin AND NOT is_listed AND has_database_privilege(oid, current_database(), 'CONNECT')
), suspect AS MATERIALIZED (
	SELECT oid, rolname, rolcanlogin OR is_granted AS reading_counts FROM role r
	WHERE is_settleable AND NOT is_listed AND CASE
		-- An application's own role. If its users rotate, it may have none at the moment.
		WHEN rolcanlogin OR is_granted THEN EXISTS (SELECT FROM unlisted_login l WHERE pg_has_role(l.oid, r.oid, 'MEMBER'))
			OR NOT EXISTS (SELECT FROM role l WHERE l.rolcanlogin AND pg_has_role(l.oid, r.oid, 'MEMBER'))
		-- One of its groups. Any other member can take part after SET ROLE, but those of a group that only reads are usually people.
		ELSE EXISTS (SELECT FROM unlisted_login l WHERE NOT l.is_settleable AND pg_has_role(l.oid, r.oid, 'MEMBER'))
	END
), unnamed AS MATERIALIZED (
	SELECT * FROM suspect s WHERE EXISTS (
		SELECT FROM pg_roles g WHERE pg_has_role(s.oid, g.oid, 'MEMBER') AND (
			has_database_privilege(g.oid, current_database(), 'CREATE')
			OR EXISTS (SELECT FROM pg_class c WHERE relkind IN ('r', 'p', 'v', 'm', 'f') AND ` + sqlOfApplication("c", "relnamespace") + `
				AND (has_table_privilege(g.oid, c.oid, 'DELETE, TRUNCATE')
					OR has_any_column_privilege(g.oid, c.oid, CASE WHEN reading_counts THEN 'SELECT, INSERT, UPDATE' ELSE 'INSERT, UPDATE' END)))
			OR reading_counts AND EXISTS (SELECT FROM pg_proc f WHERE prosecdef AND prorettype NOT IN ('trigger'::regtype, 'event_trigger'::regtype)
				AND ` + sqlOfApplication("f", "pronamespace") + `
				AND has_schema_privilege(g.oid, pronamespace, 'USAGE') AND has_function_privilege(g.oid, f.oid, 'EXECUTE'))))
)
SELECT array_agg(rolname::text ORDER BY rolname) FILTER (WHERE ` + sqlAgentCanSet + `), array_agg(rolname::text ORDER BY rolname) FILTER (WHERE NOT (` + sqlAgentCanSet + `))
FROM unnamed r WHERE NOT EXISTS (SELECT FROM unnamed parent WHERE parent.oid <> r.oid AND pg_has_role(r.oid, parent.oid, 'MEMBER'))`

// sqlOfApplication returns the condition that a row of a catalog describes an object of the database's own, given the
// column with its schema.
func sqlOfApplication(row, schemaColumn string) string {
	return schemaColumn + " NOT IN (SELECT oid FROM pg_namespace WHERE nspname IN ('concordat', 'information_schema') OR starts_with(nspname, 'pg_')) AND NOT " + sqlInExtension(row)
}

// warnOfExcluded names the users who may write, but are not admitted.
func (p *planner) warnOfExcluded(ctx context.Context, admitted []string) error {
	// A member of the agent's role is one of its rotating logins, and may write only through the agent's own grants.
	var excluded []string
	err := p.conn.QueryRow(ctx, `SELECT ARRAY(SELECT rolname::text FROM pg_roles r
WHERE rolcanlogin AND NOT rolsuper AND rolname <> ALL ($2)
	AND NOT (`+sqlAgentCanSet+` AND EXISTS (SELECT FROM pg_roles app WHERE app.rolname = ANY ($3) AND pg_has_role(r.oid, app.oid, 'MEMBER')))
	AND pg_has_role(r.oid, (SELECT oid FROM pg_roles WHERE rolname = $1), 'MEMBER') IS NOT TRUE
	AND (has_database_privilege(r.oid, current_database(), 'CREATE') OR EXISTS (SELECT FROM pg_class c WHERE relkind IN ('r', 'p')
		AND relnamespace IS DISTINCT FROM to_regnamespace('concordat') AND has_table_privilege(r.oid, c.oid, 'INSERT, UPDATE, DELETE'))) ORDER BY 1)`,
		p.agent.name, append([]string{p.self.name}, p.options.AppUsers...), admitted).Scan(&excluded)
	p.WarnOfExcluded(excluded)
	return err
}
