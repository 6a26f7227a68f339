package pgschema

// The checks of deferred triggers, which the routines must run early in a request that changes a setting.

import (
	"context"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant/schema"
)

// sqlDeferredTriggers leaves out the triggers of foreign keys and unique constraints, and the copies on partitions.
const sqlDeferredTriggers = `SELECT format('%I on %s', tgname, tgrelid::regclass) FROM pg_trigger
WHERE tgdeferrable AND NOT tgisinternal AND tgparentid = 0 AND tgenabled <> 'D'
AND (SELECT relnamespace FROM pg_class WHERE oid = tgrelid) IS DISTINCT FROM to_regnamespace('concordat')`

// sqlAmbiguousTriggers selects those that SET CONSTRAINTS cannot name without changing the mode of another constraint.
const sqlAmbiguousTriggers = sqlDeferredTriggers + ` AND EXISTS (SELECT FROM pg_constraint own JOIN pg_constraint other USING (conname, connamespace)
	WHERE own.oid = tgconstraint AND own.condeferred <> other.condeferred)`

var (
	// deferredTriggers applies only if the code changes a setting that branches do not compare: see checkSettings.
	deferredTriggers = schema.Finding{
		Category: schema.WrongData, Subject: "deferred triggers", Page: schema.Manual("guides/postgres.md#deferred-triggers"),
		Consequence: "if they depend on a setting that is not declared, such as the tenant, they can run with a later transaction's value, and check the wrong rows",
		Fix:         "declare the settings that the other findings name",
	}
	ambiguousTriggers = schema.Finding{
		Category: schema.Refused, Subject: "names of deferred triggers", Page: deferredTriggers.Page,
		Consequence: "a constraint with the same name has another initial mode, so a request fails if it fires such a trigger and changes a setting",
		Fix:         "rename one of the two",
	}
	closedTriggers = schema.Finding{
		Category: schema.Refused, Subject: "deferred triggers in closed schemas", Page: deferredTriggers.Page,
		Consequence: "an application's role may not use their schema, so a request fails if it fires one through a view or a SECURITY DEFINER function, and changes a setting",
		Fix:         "grant that role USAGE on the schema, which gives it no access to the tables. First check which functions of the schema it could then execute",
	}
	chainedTriggers = schema.Finding{
		Category: schema.Refused, Subject: "deferred triggers that fire others", Page: deferredTriggers.Page,
		Consequence: "in a request that changes a setting, the triggers of the tables that they write can run after each of their statements, and reject an intermediate state",
		Fix:         "make each of their statements leave the data valid",
	}
)

// sqlChainedTriggers selects those whose function seems to write to a table with such a trigger.
const sqlChainedTriggers = `WITH deferred AS MATERIALIZED (
	SELECT tgfoid, lower(relname) AS name FROM pg_trigger JOIN pg_class c ON c.oid = tgrelid WHERE tgdeferrable AND NOT tgisinternal AND tgenabled <> 'D'
), writers AS MATERIALIZED (
	SELECT p.oid FROM pg_proc p,
		regexp_matches(prosrc, '\m(?:insert\s+into|merge\s+into|update|delete\s+from)\s+(?:only\s+)?(?:"?\w+"?\.)?"?(\w+)', 'gi') AS target
	WHERE p.oid IN (SELECT tgfoid FROM deferred) AND lower(target[1]) IN (SELECT name FROM deferred)
)
` + sqlDeferredTriggers + ` AND tgfoid IN (TABLE writers)`

// sqlClosedTriggers takes the applications' roles. It selects the triggers in a schema that is closed to one of those, or
// to a role that one can become, if that role may write through a view or a function of another role.
var sqlClosedTriggers = `WITH roles AS MATERIALIZED (
	SELECT DISTINCT g.oid FROM pg_roles app JOIN pg_roles g ON pg_has_role(app.oid, g.oid, 'MEMBER')
	WHERE app.rolname = ANY ($1) AND NOT app.rolsuper AND NOT starts_with(g.rolname, 'pg_')
), closed AS MATERIALIZED (
	SELECT n.oid FROM pg_namespace n, roles g
	WHERE n.oid IN (SELECT connamespace FROM pg_constraint WHERE contype = 't' AND condeferrable) AND NOT has_schema_privilege(g.oid, n.oid, 'USAGE') AND (
		EXISTS (SELECT FROM pg_proc f WHERE prosecdef AND ` + sqlOfApplication("f", "pronamespace") + ` AND has_schema_privilege(proowner, n.oid, 'USAGE')
			AND has_schema_privilege(g.oid, pronamespace, 'USAGE') AND has_function_privilege(g.oid, f.oid, 'EXECUTE'))
		OR EXISTS (SELECT FROM pg_class v WHERE relkind = 'v' AND ` + sqlOfApplication("v", "relnamespace") + `
			AND has_table_privilege(g.oid, v.oid, 'INSERT, UPDATE, DELETE')))
)
` + sqlDeferredTriggers + ` AND (SELECT relnamespace FROM pg_class WHERE oid = tgrelid) IN (TABLE closed)`

// checkClosedTriggers takes the applications from the setup's options and the database's list. Without any, it judges c.user.
func (c *checker) checkClosedTriggers(ctx context.Context, conn *pgx.Conn, f *schema.Findings) error {
	var listed []string
	if c.isSetUp {
		hasList, err := selectNames(ctx, conn, "SELECT 'yes' WHERE to_regprocedure('concordat.app_users()') IS NOT NULL")
		if err == nil && len(hasList) > 0 {
			listed, err = selectNames(ctx, conn, "SELECT unnest(concordat.app_users())::text")
		}
		if err != nil {
			return err
		}
	}
	roles := slices.Concat(listed, c.options.AppUsers)
	if len(roles) == 0 {
		roles = []string{c.user}
	}

	var triggers []string
	err := conn.QueryRow(ctx, "SELECT ARRAY("+sqlClosedTriggers+")", roles).Scan(&triggers)
	f.Report(closedTriggers, triggers)
	return err
}
