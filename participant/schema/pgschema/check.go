// Package pgschema implements package schema for PostgreSQL. It is not public: its API may change in any release.
//
// Its functions expect a safe search path: see ClaimSession and LocalSafePath.
package pgschema

import (
	"context"
	"embed"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

//go:embed migrations routines revisions.txt
var files embed.FS

// Current is the schema of this release.
var Current = schema.MustLoad(files)

// ownerRole owns the schema. It cannot log in and owns nothing else, so routines with SECURITY DEFINER can reach only
// Concordat's tables.
const ownerRole = "concordat_owner"

// sqlCanBecome returns a SQL condition that is true if the role in row r of pg_roles can already act as the given role,
// and so gains nothing from making that role run its code. Before PostgreSQL 16, CREATEROLE lets a role grant itself
// every role but a superuser.
func sqlCanBecome(role string) string {
	return `(pg_has_role(r.oid, ` + role + `, 'MEMBER') OR r.rolcreaterole AND current_setting('server_version_num')::int < 160000
	AND NOT (SELECT rolsuper FROM pg_roles WHERE rolname = ` + role + `))`
}

// sqlWeakerOwners lists the roles that could put code into the schema, and are less privileged than the session's user.
var sqlWeakerOwners = `WITH schema AS (SELECT * FROM pg_namespace WHERE nspname = 'concordat'),
tables AS (SELECT oid, relowner, relacl FROM pg_class WHERE relnamespace = (SELECT oid FROM schema)),
owners (role) AS (
	SELECT nspowner FROM schema
	UNION SELECT relowner FROM tables
	UNION SELECT proowner FROM pg_proc WHERE pronamespace = (SELECT oid FROM schema)
		OR oid IN (SELECT tgfoid FROM pg_trigger WHERE tgrelid IN (SELECT oid FROM tables))
	UNION SELECT grantee FROM schema, aclexplode(nspacl) WHERE privilege_type = 'CREATE'
	UNION SELECT grantee FROM tables, aclexplode(relacl) WHERE privilege_type = 'TRIGGER')
SELECT ARRAY(
	SELECT r.rolname::text FROM owners, pg_roles r
	WHERE pg_has_role(r.oid, role, 'MEMBER') AND (r.rolcanlogin OR r.rolname <> '` + ownerRole + `') AND NOT ` + sqlCanBecome("session_user") + `
	UNION SELECT 'PUBLIC' FROM owners WHERE role = 0 ORDER BY 1),
	EXISTS (SELECT FROM schema), session_user`

// sqlRevision is the revision of the installed routines. It reads the function's body, so that it is 0 if the function is missing.
const sqlRevision = `coalesce(substr(pg_get_function_sqlbody(to_regprocedure('concordat.revision()')), length('RETURN ') + 1)::integer, 0)`

// readInstalled returns the schema's version. It first checks the owners, because even a SELECT runs their code: a table
// may be a view, or have a policy.
func readInstalled(ctx context.Context, conn *pgx.Conn) (installed schema.Installed, err error) {
	var weaker []string
	var exists bool
	var user string
	if err := conn.QueryRow(ctx, sqlWeakerOwners, pgx.QueryExecModeExec).Scan(&weaker, &exists, &user); err != nil || !exists {
		return installed, err
	}
	if len(weaker) > 0 {
		return installed, explainWeakerOwners(ctx, conn, weaker, user)
	}
	if err := checkRowSecurity(ctx, conn); err != nil {
		return installed, err
	}

	err = conn.QueryRow(ctx, `SELECT coalesce(max(version), 0), coalesce(max(oldest_agent), 0), `+sqlRevision+` FROM concordat.migration`, pgx.QueryExecModeExec).
		Scan(&installed.Version, &installed.OldestAgent, &installed.Revision)
	if err == nil && installed.Version == 0 {
		return installed, unusableSchema{fmt.Errorf("the schema concordat has no version, as after the restore of a dump without data. "+
			"If no cluster has used this database, run DROP SCHEMA concordat CASCADE; and then %s", schema.SetupCommand)}
	}

	switch codeOf(err) {
	case insufficientPrivilege:
		err = fmt.Errorf("%w and --agent-user %s", schema.ErrNotSetUp, shell.Quote(user))
	case undefinedTable:
		err = unusableSchema{fmt.Errorf("the database has a schema concordat that %s has not created: rename or drop it, and run that command", schema.SetupCommand)}
	}
	return installed, err
}

// sqlSecuredTables selects those of Concordat's tables whose rows are hidden by row-level security, without an error.
// The guide to SQL payloads adds policies to the tables that have rows for each participant.
const sqlSecuredTables = `SELECT oid::regclass::text FROM pg_class WHERE relnamespace = to_regnamespace('concordat') AND relrowsecurity
	AND (relname IN ('migration', 'setting', 'acceptance') OR NOT EXISTS (SELECT FROM pg_policy WHERE polrelid = pg_class.oid))`

func checkRowSecurity(ctx context.Context, conn *pgx.Conn) error {
	var tables []string
	if err := conn.QueryRow(ctx, "SELECT ARRAY("+sqlSecuredTables+" ORDER BY 1)", pgx.QueryExecModeExec).Scan(&tables); err != nil || len(tables) == 0 {
		return err
	}
	return unusableSchema{fmt.Errorf("row-level security hides the rows of %s: run ALTER TABLE … DISABLE ROW LEVEL SECURITY on each. "+
		"If an event trigger has enabled it, make that trigger skip the schema concordat", strings.Join(tables, ", "))}
}

// unusableSchema is an error of readInstalled that no other account would avoid.
type unusableSchema struct{ error }

// otherAdministrator is an error of readInstalled that concerns only the session's role.
type otherAdministrator struct{ error }

// explainWeakerOwners returns the error for a result of sqlWeakerOwners. On a server without a superuser, the schema may
// be intact, and only belong to another administrator.
func explainWeakerOwners(ctx context.Context, conn *pgx.Conn, weaker []string, user string) error {
	var administrators []string
	err := conn.QueryRow(ctx, `SELECT ARRAY(SELECT rolname::text FROM pg_roles
WHERE rolname = ANY ($1) AND rolcanlogin AND rolcreaterole AND pg_has_role(oid, to_regrole('`+ownerRole+`'), 'MEMBER') ORDER BY 1)`, weaker).Scan(&administrators)
	if err != nil {
		return err
	}

	if len(administrators) > 0 {
		return otherAdministrator{fmt.Errorf("the administrator %[1]s controls the schema concordat, and is not a member of %[2]s, so %[2]s must not run its code: use the DSN of %[1]s. "+
			"If %[2]s is the agent's role, repeat %[3]s with that DSN and --agent-user %[4]s", administrators[0], user, schema.SetupCommand, shell.Quote(user))}
	}
	return unusableSchema{fmt.Errorf("the schema concordat has the wrong owner: %s can change its objects, and could so run code as %s. "+
		"If that comes from a grant (CREATE, TRIGGER, or the role %s), revoke it. "+
		"Otherwise, as after 'concordat dev', run 'concordat database remove' with the owner's DSN, and then %s with an administrator's",
		strings.Join(weaker, ", "), user, ownerRole, schema.SetupCommand)}
}

// Verify returns an error unless an agent of this release can use the schema safely.
func Verify(ctx context.Context, conn *pgx.Conn) error {
	installed, err := readInstalled(ctx, conn)
	if err != nil {
		return err
	}
	return Current.Fits(installed)
}

// Identify returns the name of the instance, for a role that only reads. In a database that is not set up, its owner
// could create a schema concordat, so Identify checks whose function it is about to call. It sets its own search path.
func Identify(ctx context.Context, conn *pgx.Conn) (instance string, err error) {
	err = read(ctx, conn, func() error {
		var trusted bool
		err := conn.QueryRow(ctx, `SELECT EXISTS (SELECT FROM pg_namespace JOIN pg_roles r ON r.oid = nspowner
WHERE nspname = 'concordat' AND (r.rolname = '`+ownerRole+`' OR `+sqlCanBecome("session_user")+`))`).Scan(&trusted)
		if err != nil {
			return err
		}
		if !trusted {
			return errors.New("the schema concordat is missing, or belongs to neither " + ownerRole + " nor this role: check the DSN, or connect as the schema's owner")
		}

		return conn.QueryRow(ctx, "SELECT concordat.instance()").Scan(&instance)
	})
	return instance, err
}

// isUpToDate reports whether the database has the tables and routines of source, or later ones.
func isUpToDate(ctx context.Context, conn *pgx.Conn, source schema.Source, installed schema.Installed) (same bool, err error) {
	if installed.Version != source.Version() || installed.Revision != source.Revision {
		return source.Predates(installed), nil
	}

	var bodies []string
	for pair := range slices.Chunk(strings.Split(source.Routines, "$$")[1:], 2) { // a body, and the text after it
		bodies = append(bodies, pair[0])
	}
	err = conn.QueryRow(ctx, `SELECT $1::text[] <@ ARRAY(SELECT prosrc FROM pg_proc WHERE pronamespace = 'concordat'::regnamespace)`, bodies).Scan(&same)
	return same, err
}

// DiagnoseSchema adds findings about the schema, and reports whether its routines are complete.
func DiagnoseSchema(ctx context.Context, conn *pgx.Conn, f *sqlbranch.Findings) (complete bool, err error) {
	installed, err := readInstalled(ctx, conn)
	if err == nil {
		err = Current.Fits(installed)
	}
	if err != nil {
		return false, err
	}

	if complete, err = isUpToDate(ctx, conn, Current, installed); err != nil {
		return false, err
	}
	f.Check(complete, pb.Finding_BROKEN, "schema concordat", installed.Describe(),
		"a routine is missing or was changed", "run "+schema.SetupCommand)
	return complete, nil
}

// Diagnose adds the findings about a drain and about the list of settings. It follows DiagnoseSchema.
func Diagnose(ctx context.Context, conn *pgx.Conn, f *sqlbranch.Findings) error {
	if err := checkDrain(ctx, conn, f); err != nil {
		return err
	}
	return checkSettingsAnswer(ctx, conn, f)
}

func checkDrain(ctx context.Context, conn *pgx.Conn, f *sqlbranch.Findings) error {
	holder, err := findDrainHolder(ctx, conn)
	holder.Diagnose(f)
	return err
}

// SQLSTATEs.
const (
	dependentObjects      = "2BP01"
	deadlockDetected      = "40P01"
	insufficientPrivilege = "42501"
	undefinedTable        = "42P01"
	lockNotAvailable      = "55P03"
	queryCanceled         = "57014"
)

// codeOf returns the SQLSTATE of err, or "".
func codeOf(err error) string {
	if e, ok := errors.AsType[*pgconn.PgError](err); ok {
		return e.Code
	}
	return ""
}

func quoteName(name string) string { return pgx.Identifier{name}.Sanitize() }
