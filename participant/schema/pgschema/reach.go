package pgschema

// Every role may create objects, in a schema of its own or a temporary one. Code that no application can run is no hazard.

import (
	"context"

	"github.com/jackc/pgx/v5"
)

// sqlApplications selects the roles that may run branches, given those that a setup is about to add. It is empty if the
// session cannot know them.
const sqlApplications = `SELECT unnest($1::text[]) UNION
SELECT rolname FROM pg_class, aclexplode(relacl), pg_roles r
WHERE relname = 'participant' AND relnamespace = to_regnamespace('concordat') AND privilege_type = 'UPDATE' AND r.oid = grantee AND grantee <> relowner`

// sqlClosedSchemas selects the schemas whose functions and views the applications $1 cannot reach. None of the roles that
// they can assume may use the schema, and nothing but its own functions and views refers to those.
const sqlClosedSchemas = `WITH logins AS MATERIALIZED (
	SELECT login.oid FROM pg_roles login, pg_roles app
	WHERE app.rolname = ANY ($1) AND (login.oid = app.oid OR NOT login.rolsuper AND pg_has_role(login.oid, app.oid, 'MEMBER'))
), roles AS MATERIALIZED (
	SELECT DISTINCT r.oid FROM pg_roles r, logins WHERE pg_has_role(logins.oid, r.oid, 'MEMBER')
)
SELECT n.oid FROM pg_namespace n
WHERE n.oid >= 16384 AND nspname !~ '^pg_' AND NOT 'public' = ANY ($1) AND EXISTS (TABLE roles)
	AND CASE WHEN EXISTS (SELECT FROM roles WHERE has_schema_privilege(roles.oid, n.oid, 'USAGE')) THEN false
	ELSE NOT EXISTS (
		SELECT FROM (
			SELECT tableoid, oid FROM pg_proc WHERE pronamespace = n.oid UNION ALL SELECT tableoid, oid FROM pg_class WHERE relnamespace = n.oid AND relkind = 'v'
		) AS own JOIN pg_depend d ON (refclassid, refobjid) = (own.tableoid, own.oid) AND deptype = 'n'
		WHERE n.oid IS DISTINCT FROM CASE classid
			WHEN 'pg_proc'::regclass THEN (SELECT pronamespace FROM pg_proc WHERE oid = objid)
			WHEN 'pg_rewrite'::regclass THEN (SELECT relnamespace FROM pg_rewrite r JOIN pg_class c ON c.oid = ev_class WHERE r.oid = objid AND relkind = 'v')
		END
	) AND NOT EXISTS (
		SELECT FROM pg_proc WHERE oid >= 16384 AND pronamespace <> n.oid AND strpos(lower(concat(prosrc, proconfig) COLLATE "C"), lower(nspname)) > 0
	) END`

// closedSchemas returns the result of sqlClosedSchemas, or nothing if the applications are unknown.
func (c *checker) closedSchemas(ctx context.Context, conn *pgx.Conn) (closed []uint32, err error) {
	var applications []string
	var mayList bool
	err = conn.QueryRow(ctx, `SELECT ARRAY(`+sqlApplications+`), EXISTS (SELECT FROM pg_proc WHERE proname = 'app_users' AND pronamespace = to_regnamespace('concordat')
	AND has_schema_privilege(pronamespace, 'USAGE') AND has_function_privilege(oid, 'EXECUTE'))`, c.applications).Scan(&applications, &mayList)
	if isFirstSetup := !c.isSetUp && len(c.applications) > 0; err != nil || !isFirstSetup && !(c.isSetUp && mayList) {
		return nil, err
	}

	if c.isSetUp {
		listed, err := selectNames(ctx, conn, "SELECT unnest(concordat.app_users())::text")
		if err != nil {
			return nil, err
		}
		applications = append(applications, listed...)
	}
	err = conn.QueryRow(ctx, "SELECT ARRAY("+sqlClosedSchemas+")", applications).Scan(&closed)
	return closed, err
}
