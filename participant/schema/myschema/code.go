package myschema

// A branch sees the application's statements, but not what routines, triggers and views do. So the checks search the
// database's code. They match text, and can therefore be wrong in both directions: an administrator can accept any match.

import (
	"context"
	"database/sql"
	"regexp"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/participant/schema"
)

// selectCode takes the database's name four times. A source is NULL or empty if the account may not read it.
// concordat_show_code has the same columns.
const selectCode = `SELECT LOWER(routine_type), routine_name, '', CAST(routine_definition AS BINARY) FROM information_schema.routines WHERE routine_schema = ?
	UNION ALL SELECT 'trigger', trigger_name, event_object_table, CAST(action_statement AS BINARY) FROM information_schema.triggers WHERE event_object_schema = ?
	UNION ALL SELECT 'view', table_name, '', CAST(view_definition AS BINARY) FROM information_schema.views WHERE table_schema = ?
	UNION ALL SELECT 'event', event_name, '', CAST(event_definition AS BINARY) FROM information_schema.events WHERE event_schema = ?`

// code is a stored program or a view.
type code struct {
	kind   string // procedure, function, trigger, view or event
	name   string
	table  string // of a trigger
	source string // without comments and backquotes
}

func (c code) String() string { return c.kind + " " + c.name }

// statement is the part of a pattern that precedes the first word of a statement. MySQL shows a source without the
// escapes in its strings, so their ends are unknown, and they cannot be removed.
const statement = `(?i)(?:^|;|\b(?:begin|atomic|then|else|do|loop|repeat|sqlexception)\b)\s*`

// identifier captures a name whose backquotes have been removed.
const identifier = `([\pL\pN_$]+(?:-[\pL\pN_$]+)*)`

var (
	// commentOrString takes a string to end on its line, so that a lost escape affects only that line.
	commentOrString = regexp.MustCompile(`(?m)'[^'\n]*'|"[^"\n]*"|\x60[^\x60\n]*\x60|(--[ \t\r]|--$|\B#).*$|(?s:/\*([^!M].*?)??\*/)`)

	startsTransaction = regexp.MustCompile(statement + `start\s+transaction\b`)
	endsTransaction   = regexp.MustCompile(statement + `(commit\b|rollback(\s+work)?\s*(;|$|\sand\s)|set\s+(session\s+|@@(session\.)?)?(autocommit|sql_log_bin)\b|truncate\s+[^\s(]|analyze\s+tables?\s|` +
		`(create|alter|drop|rename)\s+(or\s+replace\s+|unique\s+)?(table|index|view|database|schema)\s)`)
	errorHandler = regexp.MustCompile(`(?is)\bhandler\s+for\s+[^;]*?\bsqlexception\b\s*(begin\b.*?\bend\s*;|[^;]*;)`)
	passesError  = regexp.MustCompile(`(?i)\b(rollback|resignal|signal)\b`)

	createsTemporary = regexp.MustCompile(`(?i)\bcreate\s+(or\s+replace\s+)?temporary\s+table\b`)
	takesUserLock    = regexp.MustCompile(`(?i)\b(get_lock|release_all_locks)\s*\(`)
	releasesLock     = regexp.MustCompile(`(?i)\brelease_lock\s*\(`)
	takesSharedLock  = regexp.MustCompile(`(?i)\block\s+in\s+share\s+mode\b`)
	setsUserVariable = regexp.MustCompile(`(?i)\b(set|into)\s+@\w|@\w+\s*:=`)
	optimizesTable   = regexp.MustCompile(`(?i)\boptimize\s+tables?\s`)
	executes         = regexp.MustCompile(statement + `(prepare\s+\w+\s+from|execute\s+immediate)\b`)

	// qualifiedName matches DATABASE.OBJECT with the word before it and a parenthesis after it. It also matches ALIAS.COLUMN.
	qualifiedName = regexp.MustCompile(`(?i)(?:(delete\s+from|key\s+update|\w+)\s+)?"?` + identifier + `(?:"\."|\s*\.\s*)` + identifier + `(\s*\()?`)
)

var (
	codePage = schema.Manual("guides/mysql.md#stored-code")

	innerCommits = schema.Finding{
		Category: schema.Refused, Subject: "procedures that end the transaction", Page: codePage,
		Consequence: "their START TRANSACTION, COMMIT, ROLLBACK, TRUNCATE, ANALYZE TABLE, DDL or change of autocommit or sql_log_bin fails inside a distributed transaction",
		Fix:         "call them outside distributed transactions, or let their caller commit",
	}
	swallowedErrors = schema.Finding{
		Category: schema.WrongData, Name: schema.HiddenTransactions, Subject: "handlers that swallow a refused transaction", Page: codePage,
		Consequence: "their error handler hides that their own transaction was refused, so the request can commit without their writes",
		Fix:         "remove their transaction statements, or end the handler with RESIGNAL",
	}
	temporaryTables = schema.Finding{
		Category: schema.Refused, Subject: "temporary tables", Page: codePage,
		Consequence: "a request that runs this code can fail, because the server cannot safely prepare a transaction with a temporary table",
		Fix:         "use a common table expression or an ordinary table",
	}
	hiddenTemporaryTables = schema.Finding{
		Category: schema.Other, Subject: "temporary tables in functions and triggers", Page: schema.Manual("design/server-bugs.md#temporary-tables"),
		Consequence: "Concordat cannot detect them, and MariaDB can crash when it commits such a branch",
		Fix:         temporaryTables.Fix,
	}
	userLocks = schema.Finding{
		Category: schema.Refused, Subject: "GET_LOCK", Page: codePage,
		Consequence: "the lock cannot last until the global commit, so a request that still holds it at its end fails",
		Fix:         "lock a row with SELECT … FOR UPDATE instead",
	}
	releasedUserLocks = schema.Finding{
		Category: schema.WrongData, Name: schema.SessionLocks, Subject: "RELEASE_LOCK", Page: codePage,
		Consequence: "this code releases its lock before the global commit, so the next holder does not see its writes",
		Fix:         userLocks.Fix,
	}
	sharedLocks = schema.Finding{
		Category: schema.WrongData, Subject: "LOCK IN SHARE MODE", Page: codePage,
		Consequence: "MariaDB releases the lock when the branch is prepared, before the global commit",
		Fix:         "use FOR UPDATE, or the hold option",
	}
	userVariables = schema.Finding{
		Category: schema.WrongData, Subject: "user variables", Page: codePage,
		Consequence: "performance_schema is off, so in a hold, the next call inherits the variables that this code sets",
		Fix:         "enable the performance schema",
	}
	scheduledOptimizations = schema.Finding{
		Category: schema.Other, Subject: "OPTIMIZE TABLE", Page: schema.Manual("operate/databases.md#routine-maintenance"),
		Consequence: "it can hang a replica, and in MariaDB it can also lose committed writes",
		Fix:         "use ALTER TABLE … FORCE, with LOCK=SHARED in MariaDB, and ANALYZE TABLE",
	}
	nontransactionalElsewhere = schema.Finding{
		Category: schema.WrongData, Name: schema.NontransactionalTables, Subject: nontransactionalTables.Subject + " of other databases",
		Page: nontransactionalTables.Page, Consequence: nontransactionalTables.Consequence, Fix: nontransactionalTables.Fix, HidesEscapes: true,
	}
	otherDatabases = schema.Finding{
		Category: schema.NotAnalyzed, Subject: "code of other databases", Page: schema.DynamicSQL.Page, HidesEscapes: true,
		Consequence: "the code of this database uses these routines, views or tables with triggers, which may write to nontransactional tables",
		Fix:         "run 'concordat database check' on those databases too",
	}
)

// readCode returns the database's code, and adds a finding about what the account may not read.
func (c checker) readCode(ctx context.Context, f *schema.Findings) (all []code, _ error) {
	held, err := c.privileges(ctx, c.Database)
	if err != nil {
		return nil, err
	}
	for kind, isListed := range map[string]bool{
		"routines": held.listsRoutines(), "triggers": held.database.any("TRIGGER"), "views": held.listsTables(), "events": held.database.any("EVENT"),
	} {
		if !isListed {
			f.Add(schema.Unreadable, kind)
		}
	}

	all, err = scanCode(ctx, c.db, selectCode, c.Database, c.Database, c.Database, c.Database)
	for _, code := range all {
		if code.source == "" {
			f.Add(schema.Unreadable, "the source of "+code.kind+"s")
		}
	}
	return all, err
}

// scanCode runs a query with the columns of selectCode.
func scanCode(ctx context.Context, db Querier, query string, args ...any) (all []code, err error) {
	var next code
	var source sql.NullString
	err = each(ctx, db, query, []any{&next.kind, &next.name, &next.table, &source}, func() {
		next.source = strings.ReplaceAll(withoutComments(source.String), "`", "")
		all = append(all, next)
	}, args...)
	return all, err
}

func namesOf(among []code, applies func(code) bool) (names []string) {
	for _, code := range among {
		if applies(code) {
			names = append(names, code.String())
		}
	}
	return names
}

func withoutComments(source string) string {
	return commentOrString.ReplaceAllStringFunc(source, func(token string) string {
		if isQuoted := strings.ContainsAny(token[:1], "'\"`"); isQuoted {
			return token
		}
		return " "
	})
}

// checkCode adds a finding for each kind of hazard in the database's code.
func (c checker) checkCode(ctx context.Context, f *schema.Findings) error {
	var hasBinaryLog, hasPerformanceSchema bool
	if err := c.db.QueryRowContext(ctx, "SELECT @@log_bin, @@performance_schema").Scan(&hasBinaryLog, &hasPerformanceSchema); err != nil {
		return err
	}
	all, err := c.readCode(ctx, f)
	if err != nil {
		return err
	}

	report := func(hazard schema.Finding, among []code, applies func(code) bool) {
		f.Report(hazard, namesOf(among, applies))
	}
	matches := func(pattern *regexp.Regexp) func(code) bool {
		return func(c code) bool { return pattern.MatchString(c.source) }
	}

	// An event has a session of its own.
	inRequests := without(all, "event")
	report(innerCommits, inRequests, code.controlsTransaction)
	report(swallowedErrors, inRequests, code.swallowsRefusal)
	report(userLocks, inRequests, func(c code) bool { return takesUserLock.MatchString(c.source) && !c.releasesUserLock() })
	report(releasedUserLocks, inRequests, code.releasesUserLock)
	report(schema.DynamicSQL, inRequests, matches(executes))

	if c.MariaDB {
		report(temporaryTables, inRequests, func(c code) bool { return c.kind == "procedure" && createsTemporary.MatchString(c.source) })
		report(hiddenTemporaryTables, inRequests, func(c code) bool { return c.kind != "procedure" && createsTemporary.MatchString(c.source) })
		report(sharedLocks, inRequests, matches(takesSharedLock))
	} else {
		report(temporaryTables, inRequests, matches(createsTemporary))
	}
	if !c.MariaDB && !hasPerformanceSchema {
		report(userVariables, inRequests, matches(setsUserVariable))
	}
	if c.MariaDB || hasBinaryLog {
		report(scheduledOptimizations, all, matches(optimizesTable))
	}

	return c.checkOtherDatabases(ctx, inRequests, f)
}

func (c code) controlsTransaction() bool {
	return c.kind == "procedure" && (startsTransaction.MatchString(c.source) || endsTransaction.MatchString(c.source))
}

// swallowsRefusal reports whether a handler ends the procedure normally after a transaction statement has failed.
// A ROLLBACK in the handler fails too, and that error reaches the application.
func (c code) swallowsRefusal() bool {
	isSilent := func(handler string) bool { return !passesError.MatchString(handler) }
	return c.controlsTransaction() && slices.ContainsFunc(errorHandler.FindAllString(c.source, -1), isSilent)
}

func (c code) releasesUserLock() bool {
	return releasesLock.MatchString(c.source)
}

// selectTablesWithCode selects a database's views, and its tables that have triggers. It takes the database's name twice.
const selectTablesWithCode = `SELECT table_name FROM information_schema.views WHERE table_schema = ?
	UNION ALL SELECT event_object_table FROM information_schema.triggers WHERE event_object_schema = ?`

var systemDatabases = []string{"mysql", "sys", "information_schema", "performance_schema"}

// checkOtherDatabases names the nontransactional tables of other databases that the code uses.
func (c checker) checkOtherDatabases(ctx context.Context, all []code, f *schema.Findings) error {
	visible, err := column(ctx, c.db, "SELECT schema_name FROM information_schema.schemata")
	if err != nil {
		return err
	}

	used := map[string][]string{} // the names of objects in lower case, by database
	var unanalyzed []string
	for _, code := range all {
		for _, match := range qualifiedName.FindAllStringSubmatch(code.source, -1) {
			keyword, qualifier, object, hasParenthesis := strings.ToLower(strings.Join(strings.Fields(match[1]), " ")), match[2], match[3], match[4] != ""
			isQualifier := func(database string) bool { return strings.EqualFold(database, qualifier) }
			if isQualifier(c.Database) || slices.ContainsFunc(systemDatabases, isQualifier) {
				continue
			}

			// Only the context tells a database that the account cannot see from an alias.
			isWritten := slices.Contains([]string{"into", "insert", "replace", "update", "ignore", "delete from"}, keyword)
			isColumn := isQualifier("new") || isQualifier("old")
			switch i := slices.IndexFunc(visible, isQualifier); {
			case keyword == "call", hasParenthesis && !isWritten:
				unanalyzed = append(unanalyzed, qualifier+"."+object)
			case i >= 0:
				used[visible[i]] = append(used[visible[i]], strings.ToLower(object))
			case isWritten && !isColumn:
				used[qualifier] = append(used[qualifier], strings.ToLower(object))
			}
		}
	}

	var tables []string
	for database, objects := range used {
		held, err := c.privileges(ctx, database)
		if err != nil {
			return err
		}
		if !held.listsTables() {
			f.Add(schema.Unreadable, "the tables of "+database)
		}

		var table, engine string
		err = each(ctx, c.db, selectNontransactional, []any{&table, &engine}, func() {
			if slices.Contains(objects, strings.ToLower(table)) {
				tables = append(tables, database+"."+table+" ("+engine+")")
			}
		}, database)
		if err != nil {
			return err
		}

		withCode, err := column(ctx, c.db, selectTablesWithCode, database, database)
		if err != nil {
			return err
		}
		for _, table := range withCode {
			if slices.Contains(objects, strings.ToLower(table)) {
				unanalyzed = append(unanalyzed, database+"."+table)
			}
		}
	}
	f.Report(otherDatabases, unanalyzed)
	f.Report(nontransactionalElsewhere, tables)
	return nil
}
