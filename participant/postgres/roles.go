package postgres

import (
	"bytes"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// roleReport is what Diagnose finds out about the roles of applications.
//
// A role is known if it is an application of this database, and has been granted to the agent. Any other may be an
// attacker's, because every role that can connect can prepare a transaction under a branch's name, or create a temporary
// table to look like a writer. So the findings never print a GRANT for an unknown role.
type roleReport struct {
	stuckBranches  []string // prepared by roles that the agent may not act as
	stuckRoles     [][]byte // those roles, in the same order
	unknownWriters [][]byte
	missingGrants  [][]byte // statements, for known writers; setup cannot help a login that does not inherit its role's grants
	granted        [][]byte // the login roles that the agent has been granted
}

// sqlRoles returns a roleReport, given the prepared branches in $1. A writer is a login role that may write to a table,
// except administrators and the agent's own rotating logins, which are members of its role.
var sqlRoles = `WITH role AS (
	SELECT oid, rolname, pg_has_role(current_user, oid, concordat.set_role_privilege()) AS settleable,
		pg_has_role(current_user, oid, concordat.set_role_privilege()) AND concordat.is_application(rolname, current_user) AS known,
		rolcanlogin AND NOT rolsuper AND NOT rolcreaterole AND has_database_privilege(oid, current_database(), 'CONNECT')
			AND NOT pg_has_role(oid, current_user, 'MEMBER') AS candidate
	FROM pg_catalog.pg_roles
), stuck AS (
	SELECT gid, pg_get_userbyid(ownerid) AS rolname FROM pg_catalog.pg_prepared_xact()
	WHERE gid = ANY($1) AND ownerid NOT IN (SELECT oid FROM role WHERE settleable)
), missing AS MATERIALIZED (
	SELECT r.*, statement FROM role r, LATERAL (VALUES (known, NULL), ` + pgschema.SQLApplicationGrants("r.oid", "rolname") + `) AS needs(granted, statement)
	WHERE candidate AND NOT granted
), writer AS (
	SELECT * FROM missing m WHERE EXISTS (SELECT FROM pg_catalog.pg_class c
		WHERE relkind IN ('r', 'p') AND relnamespace <> 'concordat'::regnamespace AND has_table_privilege(m.oid, c.oid, 'INSERT, UPDATE, DELETE'))
)
SELECT ARRAY(SELECT gid FROM stuck ORDER BY gid), ARRAY(SELECT ` + pgschema.SQLBytes("rolname") + ` FROM stuck ORDER BY gid),
	ARRAY(SELECT DISTINCT ` + pgschema.SQLBytes("rolname") + ` FROM writer WHERE NOT known ORDER BY 1),
	ARRAY(SELECT ` + pgschema.SQLBytes("statement") + ` FROM writer WHERE known ORDER BY 1),
	ARRAY(SELECT ` + pgschema.SQLBytes("rolname") + ` FROM pg_catalog.pg_roles WHERE rolcanlogin AND oid IN (SELECT roleid FROM pg_catalog.pg_auth_members
		WHERE member = (SELECT oid FROM pg_catalog.pg_roles WHERE rolname = current_user)) ORDER BY 1)`

func (r *roleReport) scan(row pgx.Row) error {
	return row.Scan(&r.stuckBranches, &r.stuckRoles, &r.unknownWriters, &r.missingGrants, &r.granted)
}

// maxStuckFindings limits the findings about stuck branches. The others follow when these have been settled.
const maxStuckFindings = 10

// diagnose adds the findings about the roles. executesSQL says that the agent runs submitted SQL.
func (r *roleReport) diagnose(f *sqlbranch.Findings, executesSQL bool) {
	const subject = "application roles"

	for i, branch := range r.stuckBranches[:min(len(r.stuckBranches), maxStuckFindings)] {
		f.Check(false, pb.Finding_BROKEN, subject, "",
			fmt.Sprintf("the agent may not settle the branch %s, which was prepared by the role %s", branch, sqldb.EscapeName(r.stuckRoles[i])),
			"find out whose role that is, because any role that may connect can forge a branch. "+
				"If it is one of your applications', repeat 'concordat database setup' with that role as --app-user. "+
				"Only after you have confirmed that it belongs to no application, run in this database as a superuser: ROLLBACK PREPARED '"+branch+"'")
	}

	var remedies []string
	if len(r.unknownWriters) > 0 {
		remedies = append(remedies, "if one of these roles belongs to an application that should, repeat 'concordat database setup' with it as --app-user: "+
			joinNames(r.unknownWriters, ", "))
	}
	if len(r.missingGrants) > 0 {
		remedies = append(remedies, "for the applications that are set up, run: "+joinNames(r.missingGrants, "; "))
	}

	level := pb.Finding_ADVICE
	problem := "some roles that may write cannot take part in interactive transactions"
	hint := strings.Join(remedies, "; ")
	if executesSQL { // do not recommend what would widen the reach of submitted SQL
		level = pb.Finding_FINE
		problem += "; " + hint + " (submitted SQL can then act as them)"
		hint = ""
	}
	if len(remedies) > 0 || len(r.stuckBranches) == 0 {
		f.Check(len(remedies) == 0, level, subject, "the agent can settle the branches and end the expired sessions of every role that may write", problem, hint)
	}
}

// joinNames joins results of pgschema.SQLBytes for a finding.
func joinNames(names [][]byte, separator string) string {
	return sqldb.EscapeUnprintable(string(bytes.Join(names, []byte(separator))))
}
