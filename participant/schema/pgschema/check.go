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

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

//go:embed migrations routines.sql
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

	err = conn.QueryRow(ctx, `SELECT coalesce(max(version), 0), coalesce(max(oldest_agent), 0) FROM concordat.migration`, pgx.QueryExecModeExec).
		Scan(&installed.Version, &installed.OldestAgent)
	if err == nil && installed.Version == 0 {
		return installed, fmt.Errorf("the schema concordat has no version, as after the restore of a dump without data. "+
			"If no cluster has used this database, run DROP SCHEMA concordat CASCADE; and then %s", schema.SetupCommand)
	}

	switch codeOf(err) {
	case insufficientPrivilege:
		err = fmt.Errorf("%w and --agent-user %s", schema.ErrNotSetUp, user)
	case undefinedTable:
		err = fmt.Errorf("the database has a schema concordat that %s has not created: rename or drop it, and run that command", schema.SetupCommand)
	}
	return installed, err
}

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
		return fmt.Errorf("the administrator %[1]s controls the schema concordat, and is not a member of %[2]s, so %[2]s must not run its code: use the DSN of %[1]s. "+
			"If %[2]s is the agent's role, repeat %[3]s with that DSN and --agent-user %[2]s", administrators[0], user, schema.SetupCommand)
	}
	return fmt.Errorf("the schema concordat has the wrong owner: %s can change its objects, and could so run code as %s. "+
		"If that comes from a grant (CREATE, TRIGGER, or the role %s), revoke it. "+
		"Otherwise run 'concordat database remove' with the owner's DSN, and then %s with an administrator's",
		strings.Join(weaker, ", "), user, ownerRole, schema.SetupCommand)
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

// isUpToDate reports whether the database has the tables and routines of source, or a later version.
func isUpToDate(ctx context.Context, conn *pgx.Conn, source schema.Source, installed schema.Installed) (same bool, err error) {
	if installed.Version != source.Version() {
		return installed.Version > source.Version(), nil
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
	f.Check(complete, pb.Finding_BROKEN, "schema concordat", fmt.Sprint("version ", installed.Version),
		"a routine is missing or was changed", "run "+schema.SetupCommand)
	return complete, nil
}

// Check is one step of an agent's diagnosis.
type Check struct {
	Subject string // names the check if it runs out of time
	Run     func(context.Context, *pgx.Conn, *sqlbranch.Findings) error
}

var (
	// QuickChecks follow DiagnoseSchema.
	QuickChecks = []Check{
		{"drain", checkDrain},
		{"list of settings", checkSettingsAnswer},
		{"fsync and full_page_writes", checkDurability},
	}
	// Scans take longer the more objects the database has: seconds, with thousands of schemas.
	Scans = []Check{
		{"version and unlogged tables", checkKnownRisks},
		{"logical replication", func(ctx context.Context, conn *pgx.Conn, f *sqlbranch.Findings) error {
			return checkPublications(ctx, conn, f, pb.Finding_ADVICE, "")
		}},
		{"advisory locks", checkAdvisoryLocks},
		{"settings", diagnoseSettings},
	}
)

func checkDrain(ctx context.Context, conn *pgx.Conn, f *sqlbranch.Findings) error {
	holder, err := findDrainHolder(ctx, conn)
	holder.Diagnose(f)
	return err
}

// checkDurability only warns, because the server cannot tell whether its storage makes these settings unnecessary.
func checkDurability(ctx context.Context, conn *pgx.Conn, f *sqlbranch.Findings) error {
	var on bool
	if err := conn.QueryRow(ctx, `SELECT current_setting('fsync')::boolean AND current_setting('full_page_writes')::boolean`).Scan(&on); err != nil {
		return err
	}

	f.Check(on, pb.Finding_ADVICE, "fsync and full_page_writes", "both are on", "at least one is off, so a machine crash may lose prepared branches",
		"turn both on, unless the storage does not need them: Amazon Aurora and Neon make commits durable by other means, and ZFS needs fsync but not full_page_writes")
	return nil
}

// sqlObjectName names the object given by the columns catalog and id, such as "function public.log_in(text)" or "view
// public.orders". One that another session has just dropped has no name.
const sqlObjectName = `left(regexp_replace(coalesce(pg_describe_object(catalog, id, 0), 'a dropped object'), '^rule _RETURN on ', ''), 200)`

// objects are values of sqlObjectName, in any order and perhaps repeated.
type objects []string

func (o objects) String() string { return schema.ListNames(o) }

// checkPublications looks for logical replication of Concordat's tables.
func checkPublications(ctx context.Context, conn *pgx.Conn, f *sqlbranch.Findings, level pb.Finding_Level, then string) error {
	var names []string
	err := conn.QueryRow(ctx, `SELECT ARRAY(SELECT pubname::text FROM pg_publication WHERE puballtables
	UNION SELECT pubname::text FROM pg_publication_tables WHERE schemaname = 'concordat' ORDER BY 1)`).Scan(&names)
	if err != nil {
		return err
	}

	f.Check(len(names) == 0, level, "logical replication", "no publication includes Concordat's tables",
		"the publication "+strings.Join(names, ", ")+" includes Concordat's tables: a subscribing database that lacks them stops replicating all tables, and Debezium publishes their rows unless it excludes them",
		"publish only your own tables or schemas. Alternatively, run "+schema.SetupCommand+" on each subscribing database, and configure Debezium with "+
			"schema.exclude.list=concordat unless it already lists what to include"+then)
	return nil
}

// checkKnownRisks adds the findings about the server's version and tables that setup and doctor share.
func checkKnownRisks(ctx context.Context, conn *pgx.Conn, f *sqlbranch.Findings) error {
	checkTestedVersion(conn.PgConn().ParameterStatus("server_version"), f)

	var unlogged []string
	err := conn.QueryRow(ctx, `SELECT ARRAY(SELECT oid::regclass::text FROM pg_class WHERE relpersistence = 'u' AND relkind = 'r')`).Scan(&unlogged)
	schema.UnloggedTables.Report(f, unlogged)
	return err
}

// checkTestedVersion warns of an untested server. version is a string such as "18.1" or "19beta2".
func checkTestedVersion(version string, f *sqlbranch.Findings) {
	var major int
	_, _ = fmt.Sscanf(version, "%d", &major) // an unreadable version counts as untested
	schema.PostgreSQL.WarnIfUntested(f, fmt.Sprint(major), version, "SERIALIZABLE across databases relies on behavior that PostgreSQL's manual does not promise")
}

// instanceFunctions identify the server and its start. Some managed services withhold functions.
var instanceFunctions = []string{"pg_control_system()", "pg_postmaster_start_time()"}

// CheckServer returns the reasons why the roles cannot use the server. A role that does not exist yet counts as PUBLIC.
func CheckServer(ctx context.Context, conn *pgx.Conn, roles ...string) (problems []error, err error) {
	var version, prepared int
	var standby bool
	var withheld []string
	err = conn.QueryRow(ctx, `SELECT current_setting('server_version_num')::int, current_setting('max_prepared_transactions')::int, pg_is_in_recovery(),
	ARRAY(SELECT DISTINCT f FROM unnest($1::text[]) f, unnest($2::name[]) role LEFT JOIN pg_roles ON rolname = role
		WHERE has_function_privilege(coalesce(rolname, 'public'), to_regprocedure(f), 'EXECUTE') IS NOT TRUE ORDER BY f)`,
		instanceFunctions, roles).Scan(&version, &prepared, &standby, &withheld)
	if err != nil {
		return nil, fmt.Errorf("read the server's settings: %w", err)
	}
	problems = checkSettings(version, prepared, standby)

	const needed = "the agent needs %s to notice a restore or failover, and the server withholds that, as some managed services do"
	if len(withheld) > 0 {
		return append(problems, fmt.Errorf(needed+"; if yours allows it, as an administrator, run: GRANT EXECUTE ON FUNCTION %[1]s TO PUBLIC;",
			strings.Join(withheld, ", "))), nil
	}

	// A managed service may also grant access to a function but make it fail when called.
	err = read(ctx, conn, func() error {
		_, err := conn.Exec(ctx, "SELECT pg_control_system(), pg_postmaster_start_time()")
		return err
	})
	if err != nil && !conn.IsClosed() {
		return append(problems, fmt.Errorf(needed+": %v", strings.Join(instanceFunctions, ", "), err)), nil
	}
	return problems, err
}

// checkSettings is a part of CheckServer. version is the server_version_num.
func checkSettings(version, prepared int, standby bool) (problems []error) {
	if series := fmt.Sprint(version / 10000); schema.PostgreSQL.IsTooOld(series) {
		problems = append(problems, fmt.Errorf("PostgreSQL %s is too old: upgrade to a tested series (%s)", series, schema.PostgreSQL))
	}
	if standby {
		problems = append(problems, participant.Transient(errors.New("the server is a standby and cannot prepare transactions: "+
			"use the primary's address, or list several hosts with target_session_attrs=read-write")))
	}
	if prepared == 0 {
		problems = append(problems, errors.New("max_prepared_transactions is 0, so nothing can be prepared. Raise it, on standbys first: "+
			"in postgresql.conf (on Debian, 'pg_conftool set max_prepared_transactions 2000') or, "+
			"as an administrator, run: ALTER SYSTEM SET max_prepared_transactions = 2000; and then restart the server"))
	}
	return problems
}

// SQLSTATEs.
const (
	dependentObjects      = "2BP01"
	deadlockDetected      = "40P01"
	insufficientPrivilege = "42501"
	undefinedTable        = "42P01"
	lockNotAvailable      = "55P03"
)

// codeOf returns the SQLSTATE of err, or "".
func codeOf(err error) string {
	if e, ok := errors.AsType[*pgconn.PgError](err); ok {
		return e.Code
	}
	return ""
}

func quoteName(name string) string { return pgx.Identifier{name}.Sanitize() }
