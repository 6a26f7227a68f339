package pgschema

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant/schema"
)

// Session lends a connection to do.
type Session func(ctx context.Context, do func(*pgx.Conn) error) error

// checker runs the list of checks once. Any role may: they read the catalog, and the table concordat.setting.
type checker struct {
	session Session
	roles   []string       // those that need instanceFunctions
	options schema.Options // of the setup, if this is one
	user    string         // who runs 'concordat database check', if this is one

	applications []string // the roles that this setup admits, including the agent's

	isSetUp        bool // the schema exists, and the role can trust it
	hasOtherSchema bool // the schema exists, but the role cannot use it
	listsSettings  bool // a setup will list the settings of the source code before any branch runs
	changesTables  bool // a setup will create or alter Concordat's tables

	dormant  map[string]bool // the objects that are not activeCode; set by checkCode
	unlisted []string        // the settings of the source code that the table lacks, and has room for; set by checkSettings

	hasScanned bool    // checkCode has succeeded
	notifying  *string // the result of notifyingCode; set by checkCode
}

// checks returns the list. The later checks take longer the more objects the database has.
func (c *checker) checks() []schema.Check {
	return []schema.Check{
		{Subject: "accepted findings", IsWatched: true, Run: c.reading(c.readAcceptances)},
		{Subject: "server", Required: true, Run: c.reading(c.checkServer)},
		{Subject: "extensions", Required: true, Run: c.reading(checkExtensions)},
		{Subject: "logical replication", Required: true, Run: c.reading(c.checkPublications)},
		{Subject: "server settings", Run: c.reading(checkServerSettings)},
		{Subject: "subtransactions", Run: c.reading(checkSubtransactions)},
		{Subject: eventTriggers.Subject, Run: c.reading(c.checkEventTriggers)},
		{Subject: schema.ExcessGrants.Subject, Run: c.listing(schema.ExcessGrants, sqlExcessGrants)},
		{Subject: twoPhaseSlots.Subject, Run: c.listing(twoPhaseSlots, sqlTwoPhaseSlots)},
		{Subject: unloggedTables.Subject, Run: c.listing(unloggedTables, sqlUnloggedTables)},
		{Subject: ambiguousTriggers.Subject, Run: c.listing(ambiguousTriggers, sqlAmbiguousTriggers)},
		{Subject: closedTriggers.Subject, Run: c.reading(c.checkClosedTriggers)},
		{Subject: chainedTriggers.Subject, Run: c.listing(chainedTriggers, sqlChainedTriggers)},
		{Subject: postgresForeignTables.Subject, FindsEscapes: true, Run: c.listing(postgresForeignTables, sqlForeignTables+" = 'postgres_fdw'")},
		{Subject: otherForeignTables.Subject, FindsNamed: true, FindsEscapes: true, IsWatched: true, Run: c.listing(otherForeignTables, sqlForeignTables+" NOT IN ('postgres_fdw', 'file_fdw')")},
		{Subject: "functions, views and triggers", FindsNamed: true, FindsEscapes: true, IsWatched: true, Run: c.reading(c.checkCode)},
		{Subject: "settings", FindsNamed: true, IsWatched: true, Run: c.reading(c.checkSettings)},
	}
}

// AgentChecks returns the list for an agent, which has verified the schema.
func AgentChecks(session Session) []schema.Check {
	return (&checker{session: session, isSetUp: true}).checks()
}

func (a *admin) session(_ context.Context, do func(*pgx.Conn) error) error { return do(a.conn) }

func (a *admin) Check(ctx context.Context) schema.Report {
	config := a.conn.Config()
	report := schema.Report{
		Database: cmp.Or(config.Database, config.User), Account: config.User,
		Server: "PostgreSQL " + strings.Split(a.conn.PgConn().ParameterStatus("server_version"), " ")[0],
	}

	// Setup and the agents fail with the errors of checkSchema, so it is not in their list.
	c := &checker{session: a.session, roles: []string{schema.DefaultAgentUser, ownerRole}, user: config.User, listsSettings: true}
	checkSchema := func(ctx context.Context, conn *pgx.Conn, f *schema.Findings) error {
		return c.checkSchema(ctx, conn, a.source, f)
	}
	report.Run(ctx, []schema.Check{{Subject: "schema concordat", Run: c.reading(checkSchema)}})
	report.Run(ctx, c.checks())
	report.IsSetUp = c.isSetUp || c.hasOtherSchema
	return report
}

// sqlBriefLockWaits keeps a check from queuing behind a migration.
const sqlBriefLockWaits = "SET LOCAL lock_timeout = '1s'"

// reading runs a check in a read-only transaction. The server ends its statements when ctx expires.
func (c *checker) reading(check func(context.Context, *pgx.Conn, *schema.Findings) error) func(context.Context, *schema.Findings) error {
	return func(ctx context.Context, f *schema.Findings) error {
		limits := "SET TRANSACTION READ ONLY; " + sqlBriefLockWaits
		if deadline, ok := ctx.Deadline(); ok {
			limits += fmt.Sprint("; SET LOCAL statement_timeout = ", min(max(time.Until(deadline).Milliseconds(), 1), math.MaxInt32))
		}

		earlier := len(*f)
		return c.session(ctx, func(conn *pgx.Conn) error {
			return readInAnyEncoding(ctx, conn, func() error {
				if _, err := conn.Exec(ctx, limits); err != nil {
					return err
				}
				*f = (*f)[:earlier] // without the findings of a failed try
				return check(ctx, conn, f)
			})
		})
	}
}

// listing returns a check that reports the hazard for the objects that a query selects.
func (c *checker) listing(hazard schema.Finding, query string) func(context.Context, *schema.Findings) error {
	return c.reading(func(ctx context.Context, conn *pgx.Conn, f *schema.Findings) error {
		objects, err := selectNames(ctx, conn, query)
		f.Report(hazard, objects)
		return err
	})
}

func selectNames(ctx context.Context, conn *pgx.Conn, query string) (names []string, err error) {
	err = conn.QueryRow(ctx, "SELECT ARRAY("+query+")").Scan(&names)
	return names, err
}

// checkSchema finds out whether the database is set up, and whether setup would accept the schema that it has.
func (c *checker) checkSchema(ctx context.Context, conn *pgx.Conn, source schema.Source, f *schema.Findings) error {
	installed, err := readInstalled(ctx, conn)
	if _, tooNew := source.Pending(installed); tooNew != nil {
		err = unusableSchema{tooNew}
	}

	_, isUnusable := errors.AsType[unusableSchema](err)
	_, isUntrusted := errors.AsType[otherAdministrator](err)
	c.hasOtherSchema = isUnusable || isUntrusted
	switch {
	case isUnusable:
		f.Add(schema.UnusableSchema("schema concordat", err))
		return nil
	case isUntrusted:
		f.Add(schema.Unreadable, "the declared settings")
		return nil
	case errors.Is(err, schema.ErrNotSetUp): // an application's role may not read the version, but may read the settings
		c.isSetUp = true
	case err != nil:
		return err
	default:
		c.isSetUp = installed.Version > 0
		c.changesTables = installed.Version < source.Version()
	}

	c.listsSettings = !c.isSetUp
	return nil
}

var requirementsPage = schema.Manual("operate/databases.md#server-requirements")

// checkExtensions looks for the extensions that are known not to work with prepared transactions.
func checkExtensions(ctx context.Context, conn *pgx.Conn, f *schema.Findings) error {
	installed, err := selectNames(ctx, conn, "SELECT extname::text FROM pg_extension")
	page := schema.Manual("reference/compatibility.md#postgresql-extensions")

	f.Check(!slices.Contains(installed, "citus"), "not installed", schema.Finding{
		Category: schema.Blocker, Subject: "Citus", Page: page, HidesEscapes: true,
		Consequence: "Citus cannot prepare a write to a distributed table, and such a write survives a rollback if a function makes it",
		Fix:         "use Concordat only with databases that do not have the extension citus",
	})
	f.Check(!slices.Contains(installed, "pg_net"), "not installed", schema.Finding{
		Category: schema.Other, Subject: "pg_net", Page: page,
		Consequence: "the commit of a prepared transaction does not wake its worker, so the requests of distributed transactions stay queued",
		Fix:         "run SELECT net.wake() periodically, for example with pg_cron",
	})
	return err
}

// checkPublications looks for logical replication of Concordat's tables. Only a change of those tables can stop a
// subscriber that works now.
func (c *checker) checkPublications(ctx context.Context, conn *pgx.Conn, f *schema.Findings) error {
	hazard := schema.Finding{
		Category: schema.Other, Subject: "logical replication", Page: schema.Manual("operate/databases.md#logical-replication"),
		Consequence: "it includes Concordat's tables. A subscribing database that lacks them stops replicating all tables, and Debezium publishes their rows",
		Fix: "publish only your own tables or schemas. Alternatively, run " + schema.SetupCommand + " on each subscribing database, and configure Debezium with " +
			"schema.exclude.list=concordat unless it already lists what to include",
	}
	if c.changesTables && !c.options.AllowPublished {
		hazard.Category = schema.Blocker
		hazard.Fix += "; then run setup here with --allow-published"
	}

	publications, err := selectNames(ctx, conn, `SELECT 'publication ' || pubname FROM pg_publication WHERE CASE WHEN puballtables THEN true
	ELSE pubname IN (SELECT pubname FROM pg_publication_tables WHERE schemaname = 'concordat') END`)
	f.Report(hazard, publications)
	return err
}

// sqlEventTriggers selects the event triggers that the DDL of a setup fires.
const sqlEventTriggers = `SELECT evtname::text FROM pg_event_trigger e
WHERE evtenabled IN ('O', 'A') AND evtevent IN ('ddl_command_start', 'ddl_command_end') AND (evttags IS NULL OR evttags && ARRAY[
	'CREATE SCHEMA', 'CREATE TABLE', 'ALTER TABLE', 'CREATE INDEX', 'CREATE SEQUENCE', 'CREATE FUNCTION', 'CREATE PROCEDURE', 'GRANT', 'REVOKE'])`

var eventTriggers = schema.Finding{
	Category: schema.Other, Subject: "event triggers", Page: schema.Manual("operate/databases.md#event-triggers"),
	Consequence: "they fire when setup creates Concordat's objects, and can make it fail, or grant access to those objects",
	Fix:         "unless they ignore the schema concordat, disable them during the setup with ALTER EVENT TRIGGER name DISABLE",
}

// checkEventTriggers leaves out the triggers of extensions, which are written for any role and search path.
func (c *checker) checkEventTriggers(ctx context.Context, conn *pgx.Conn, f *schema.Findings) error {
	if !c.changesTables {
		return nil
	}

	triggers, err := selectNames(ctx, conn, sqlEventTriggers+" AND NOT "+sqlInExtension("e"))
	f.Report(eventTriggers, triggers)
	return err
}

// sqlInExtension returns the condition that a row of a catalog describes a member of an extension.
func sqlInExtension(row string) string {
	return "EXISTS (SELECT FROM pg_depend WHERE classid = " + row + ".tableoid AND objid = " + row + ".oid AND deptype = 'e')"
}

// sqlExcessGrants selects the roles that may change Concordat's rows, or will once setup has created the tables.
//
// Not every role may read which roles are agents. But only setup grants the right to read the table migration without the
// right to change it, and also the right to read the sequence. Members of the owner are the subject of sqlWeakerOwners.
const sqlExcessGrants = `WITH tables AS (SELECT * FROM pg_class WHERE relnamespace = to_regnamespace('concordat') AND relname <> 'boundary'),
grants (name, role, privilege) AS (
	SELECT relname, grantee, privilege_type FROM tables, aclexplode(relacl) WHERE grantee <> relowner
	UNION SELECT relname, grantee, privilege_type FROM tables JOIN pg_attribute ON attrelid = tables.oid, aclexplode(attacl) WHERE grantee <> relowner
	UNION SELECT 'future tables', grantee, privilege_type FROM pg_default_acl, aclexplode(defaclacl)
	WHERE defaclrole = to_regrole('` + ownerRole + `') AND defaclobjtype IN ('r', 'S') AND grantee <> defaclrole
		AND defaclnamespace IN (0, to_regnamespace('concordat'))
),
writers (role) AS (
	SELECT role FROM grants GROUP BY role
	HAVING bool_or(privilege IN ('INSERT', 'UPDATE', 'DELETE', 'TRUNCATE')) AND NOT (role <> 0
		AND bool_or(name = 'migration') AND bool_or(name = 'closed_instance')
		AND bool_and(privilege = 'SELECT' OR privilege <> 'TRUNCATE' AND name NOT IN ('migration', 'closed_instance', 'setting', 'acceptance', 'future tables')))
	UNION SELECT oid FROM pg_roles WHERE rolcanlogin AND NOT rolcreaterole AND pg_has_role(oid, 'pg_write_all_data', 'MEMBER')
)
SELECT coalesce(rolname::text, 'PUBLIC') FROM writers LEFT JOIN pg_roles ON oid = role WHERE rolsuper IS NOT TRUE`

const sqlTwoPhaseSlots = `SELECT slot_name::text FROM pg_replication_slots WHERE two_phase AND database = current_database()`

var twoPhaseSlots = schema.Finding{
	Category: schema.WrongData, Subject: "replication slots with two_phase", Page: schema.Manual("operate/databases.md#logical-replication"),
	Consequence: "they emit a branch when it is prepared, so a consumer that ignores ROLLBACK PREPARED publishes writes that were rolled back",
	Fix:         "check that the consumer handles rollbacks, as PostgreSQL's own subscriptions do, or turn two_phase off",
}

// sqlUnloggedTables leaves out those of extensions, whose authors have chosen to lose them.
var sqlUnloggedTables = `SELECT oid::regclass::text FROM pg_class c WHERE relpersistence = 'u' AND relkind = 'r'
AND relnamespace IS DISTINCT FROM to_regnamespace('concordat') AND NOT ` + sqlInExtension("c")

var unloggedTables = schema.Finding{
	Category: schema.WrongData, Subject: "unlogged tables", Page: schema.Manual("design/server-bugs.md#unlogged-tables"),
	Consequence: "a crash or failover empties them, while the other databases keep their part of each transaction",
	Fix:         "if distributed transactions write such a table, run ALTER TABLE … SET LOGGED",
}

// sqlForeignTables ends with the name of the wrapper's extension, which a condition must follow. A wrapper without a
// handler cannot be used, and file_fdw cannot write.
const sqlForeignTables = `SELECT ftrelid::regclass::text FROM pg_foreign_table
	JOIN pg_foreign_server s ON s.oid = ftserver JOIN pg_foreign_data_wrapper w ON w.oid = srvfdw JOIN pg_proc handler ON handler.oid = fdwhandler
WHERE regexp_replace(proname, '_handler$', '')`

var (
	postgresForeignTables = schema.Finding{
		Category: schema.Refused, Subject: "foreign tables of postgres_fdw", Page: remoteCalls.Page, HidesEscapes: true,
		Consequence: "a request that writes or locks them fails. A write that a SELECT causes on the other server survives a rollback",
		Fix:         remoteCalls.Fix,
	}
	otherForeignTables = schema.Finding{
		Category: schema.WrongData, Name: schema.ForeignWrappers, Subject: "foreign tables of other wrappers", Page: remoteCalls.Page, HidesEscapes: true,
		Consequence: "a write to them commits or rolls back independently of the distributed transaction",
		Fix:         remoteCalls.Fix,
	}
)
