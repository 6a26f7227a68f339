package pgschema

// A branch sees the application's statements, but not what functions, triggers and views do. So the checks search the
// database's code. They match text, and can therefore be wrong in both directions: an administrator can accept any match.

import (
	"context"
	"crypto/sha256"
	"regexp"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/participant/schema"
)

// sqlObjectName names the object given by the columns catalog and id, such as "function public.log_in(text)" or "view
// public.orders". One that another session has just dropped has no name.
const sqlObjectName = `left(regexp_replace(coalesce(pg_describe_object(catalog, id, 0), 'a dropped object'), '^rule _RETURN on ', ''), 200)`

// maxSourceLength is the number of characters of a function that the checks read.
const maxSourceLength = 1 << 20

// sqlCode selects the fields of a code. Views, policies, defaults, constraints, triggers and functions with a SQL body are
// stored as parse trees. Printing those would lock their tables, so it returns only the calls that a check could care about.
// Objects with an oid below 16384 are built in. It leaves out temporary objects, and $2 has the closed schemas.
const sqlCode = `WITH members AS MATERIALIZED (
	SELECT classid, objid, extname::text FROM pg_depend JOIN pg_extension e ON e.oid = refobjid WHERE refclassid = 'pg_extension'::regclass AND deptype = 'e'
),
triggered AS MATERIALIZED (
	SELECT tgfoid, array_agg(DISTINCT tgrelid::regclass::text) FILTER (WHERE tgparentid = 0) AS tables FROM pg_trigger WHERE tgenabled <> 'D' AND NOT tgisinternal GROUP BY 1
),
functions AS MATERIALIZED (
	SELECT p.tableoid, p.oid, proname::text, lanname::text, extname, prosrc, concat(prosqlbody, proargdefaults) AS tree,
		CASE WHEN prorettype = 'event_trigger'::regtype OR pronamespace = ANY ($2) THEN 'never'
			WHEN prorettype <> 'trigger'::regtype THEN 'anywhere'
			WHEN p.oid IN (SELECT tgfoid FROM triggered) THEN 'in writes' ELSE 'never' END AS runs
	FROM pg_proc p JOIN pg_language l ON l.oid = prolang JOIN pg_namespace n ON n.oid = pronamespace
		LEFT JOIN members ON classid = p.tableoid AND objid = p.oid
	WHERE p.oid >= 16384 AND prokind <> 'a' AND nspname <> 'concordat' AND NOT starts_with(nspname, 'pg_temp_')
),
watched (id, name) AS MATERIALIZED (
	SELECT oid::text, proname::text FROM pg_proc WHERE pronamespace = 'pg_catalog'::regnamespace AND proname ~ '^pg_(try_)?advisory_(xact_)?lock|^pg_notify$'
	UNION ALL SELECT oid::text, proname FROM functions WHERE extname IS NOT NULL
),
trees (catalog, id, relation, runs, tree) AS (
	SELECT tableoid, oid, 0::oid, runs, tree FROM functions
	UNION ALL SELECT tableoid, oid, ev_class, CASE ev_type WHEN '1' THEN 'anywhere' ELSE 'in writes' END, -- a rule's NOTIFY counts as a call of pg_notify
		replace(concat(ev_qual, ev_action), '{NOTIFY', ':funcid ' || 'pg_notify'::regproc::oid || ' ') FROM pg_rewrite WHERE oid >= 16384 AND ev_enabled <> 'D'
	UNION ALL SELECT tableoid, oid, polrelid, 'anywhere', concat(polqual, polwithcheck) FROM pg_policy
	UNION ALL SELECT tableoid, oid, adrelid, 'in writes', adbin::text FROM pg_attrdef
	UNION ALL SELECT tableoid, oid, conrelid, 'in writes', conbin::text FROM pg_constraint WHERE conbin IS NOT NULL AND oid >= 16384
	UNION ALL SELECT tableoid, oid, tgrelid, 'in writes', concat(tgqual, ':funcid ', tgfoid, ' ') FROM pg_trigger WHERE NOT tgisinternal AND tgparentid = 0 AND tgenabled <> 'D'
),
calls AS MATERIALIZED (
	SELECT catalog, trees.id, relation, runs, string_agg(DISTINCT name || '()', '; ') AS source
	FROM trees, string_to_table(tree, ':funcid ') AS rest JOIN watched ON watched.id = split_part(rest, ' ', 1) GROUP BY 1, 2, 3, 4
),
code (catalog, id, name, function, language, extension, runs, source) AS (
	SELECT f.tableoid, f.oid, proname, proname, lanname, extname, f.runs, concat(prosrc COLLATE "C", E'\n;', source)
	FROM functions f LEFT JOIN calls ON catalog = f.tableoid AND id = f.oid
	UNION ALL SELECT catalog, id, coalesce(relname, ''), '', 'sql', extname, CASE WHEN relkind = 'v' AND relnamespace = ANY ($2) THEN 'never' ELSE runs END, source
	FROM calls LEFT JOIN members ON classid = 'pg_class'::regclass AND objid = relation LEFT JOIN pg_class c ON c.oid = relation
	WHERE catalog <> 'pg_proc'::regclass AND relpersistence IS DISTINCT FROM 't'
)
SELECT ` + sqlObjectName + `, name, function, language, coalesce(extension, ''), runs, convert_to(left(source, $1), getdatabaseencoding()), tables
FROM code LEFT JOIN triggered ON catalog = 'pg_proc'::regclass AND tgfoid = id`

// code is a function, or another object that calls functions.
type code struct {
	object    string // a value of sqlObjectName
	name      string // by which a statement reaches it: that of the function, view or table
	function  string // the unqualified name, in lower case; empty for other objects
	language  string
	extension string // empty for the application's own code
	runs      string // when a distributed transaction can run it: "anywhere", "in writes" or "never"

	tables []string // those whose enabled triggers execute this function

	hazards []*schema.Finding // those that its source matches
	calls   []string          // the unqualified names of the functions that it seems to call
}

// statement is the part of a pattern that precedes the first word of a statement, also in the string of an EXECUTE.
const statement = `(?:^|[;'$]|\b(?:begin|then|else|loop)\b)\s*`

// codeHazards are the hazards that a pattern reveals.
var codeHazards = []struct {
	finding *schema.Finding
	pattern *regexp.Regexp
	// isSafeInWrites means that only a branch that has not written is at risk, which rules out a trigger or a default.
	isSafeInWrites bool
}{
	{&sessionLocks, regexp.MustCompile(`\bpg_(try_)?advisory_lock(_shared)?"?\s*\(`), false},
	{&transactionLocks, regexp.MustCompile(`\bpg_(try_)?advisory_xact_lock(_shared)?"?\s*\(`), true},
	{&tableLocks, regexp.MustCompile(statement + `lock\s+(table\s|only\s|"|[\pL\w".%]+\s*([;,']|\s(in|nowait)\b))`), true},
	{&notifications, regexp.MustCompile(`\b(pg_notify|triggered_change_notification)"?\s*\(|` + statement + `(notify|listen|unlisten)\s+([\pL\w%*]+\s*[;,'$]|['"])`), false},
	{&temporaryTables, regexp.MustCompile(`\bcreate\s+(or\s+replace\s+)?(global\s+|local\s+)?temp(orary)?\s|\binto\s+temp(orary)?\s+(table\s|\w+\s*(;|\sfrom\s))|\bpg_temp"?\.`), false},
	{&concurrentRefreshes, regexp.MustCompile(`\brefresh\s+materialized\s+view\s+concurrently\b`), false},
	{&heldCursors, regexp.MustCompile(`\bcursor\s+with\s+hold\b`), false},
	{&nontransactionalOutput, regexp.MustCompile(statement + `copy\b[^;]*\sto\s+(program\s|['%])|\bpg_logical_emit_message"?\s*\(\s*false\b`), false},
	{&innerCommits, regexp.MustCompile(`(?:^|;|\b(?:begin|then|else|loop)\b)\s*(commit|rollback)\s*(;|\sand\s)`), false},
}

var (
	sessionLocks = schema.Finding{
		Category: schema.WrongData, Name: schema.SessionLocks, Subject: "session-level advisory locks", Page: schema.Manual("guides/postgres.md#advisory-locks"),
		Consequence: "the lock ends before the global commit if this code releases it, and otherwise stays on the pooled connection",
		Fix:         "send pg_advisory_lock and pg_advisory_unlock as statements of the application, or use pg_advisory_xact_lock",
	}
	transactionLocks = schema.Finding{
		Category: schema.WrongData, Subject: "transaction-level advisory locks", Page: schema.Manual("guides/postgres.md#advisory-locks"),
		Consequence: "the lock ends before the global commit if the request only reads, or if another of its local transactions has written and is still open",
		Fix:         "in such a request, send pg_advisory_xact_lock as a statement of the application, and run local transactions one after another",
	}
	tableLocks = schema.Finding{
		Category: schema.WrongData, Subject: "LOCK TABLE", Page: codePage,
		Consequence: "the lock ends before the global commit if the request only reads",
		Fix:         "lock rows instead of the table",
	}
	notifications = schema.Finding{
		Category: schema.Refused, Subject: "NOTIFY and LISTEN", Page: codePage,
		Consequence: "a request that runs this code fails, because PostgreSQL cannot prepare a transaction with a notification",
		Fix:         "have the receiver poll a table, or notify in an after-commit callback",
	}
	temporaryTables = schema.Finding{
		Category: schema.Refused, Subject: "temporary tables", Page: codePage,
		Consequence: "a request that runs this code fails, because PostgreSQL cannot prepare a transaction that has used a temporary object",
		Fix:         "use a common table expression, an array or an ordinary table",
	}
	concurrentRefreshes = schema.Finding{
		Category: schema.Refused, Subject: "REFRESH MATERIALIZED VIEW CONCURRENTLY", Page: codePage,
		Consequence: "a request that runs this code fails, because the statement uses a temporary table, and PostgreSQL cannot prepare such a transaction",
		Fix:         "refresh the view in an after-commit callback or in a job",
	}
	heldCursors = schema.Finding{
		Category: schema.Refused, Subject: "cursors WITH HOLD", Page: codePage,
		Consequence: "a request that writes and runs this code fails, because PostgreSQL cannot prepare a transaction with such a cursor",
		Fix:         "declare the cursor without WITH HOLD",
	}
	innerCommits = schema.Finding{
		Category: schema.Refused, Subject: "procedures that end the transaction", Page: codePage,
		Consequence: "their COMMIT or ROLLBACK fails inside a distributed transaction",
		Fix:         "call them outside distributed transactions, or let their caller commit",
	}
	nontransactionalOutput = schema.Finding{
		Category: schema.WrongData, Subject: "nontransactional output", Page: codePage, HidesEscapes: true,
		Consequence: "what this code sends with COPY … TO or a nontransactional pg_logical_emit_message survives a rollback, and a retry repeats it",
		Fix:         "insert a row that a job reads after the commit",
	}
	remoteCalls = schema.Finding{
		Category: schema.WrongData, Subject: "remote calls", Page: schema.Manual("guides/postgres.md#foreign-tables"), HidesEscapes: true,
		Consequence: "a write that goes through them to another session or server survives a rollback",
		Fix:         "make the other database a participant, and write to it directly",
	}
	otherLanguages = schema.Finding{
		Category: schema.NotAnalyzed, Subject: "code in other languages", Page: schema.DynamicSQL.Page, HidesEscapes: true,
		Consequence: "only the SQL that this code spells out was checked. It may also write files or call other servers",
		Fix:         schema.DynamicSQL.Fix,
	}

	codePage = schema.Manual("guides/postgres.md#stored-code")
)

// remoteExtensions run statements or requests outside the session's transaction.
var remoteExtensions = []string{"dblink", "http", "pg_background"}

var (
	// token matches a line comment, a string, a quoted name, or the start of a block comment or of a dollar-quoted string.
	token = regexp.MustCompile(`(?s)--[^\n]*|\be'(?:[^'\\]|\\.|'')*'|'[^']*'|"[^"]*"|/\*|\B\$(?:[\pL_][\pL\w]*)?\$`)
	// lineComment matches the comments that are recognizable in text that may not be SQL.
	lineComment = regexp.MustCompile(`(?m)(^|\s)--[^'\n]*$|^\s*--.*$`)

	raiseMessage = regexp.MustCompile(`\braise\s+\w*\s*('[^']*')+`)
	declarations = regexp.MustCompile(`(?s)^\s*(<<\w+>>\s*)?declare\b.*?\bbegin\b`)
	execute      = regexp.MustCompile(`(?:;|\b(?:begin|then|else|loop|in|query|for)\b)\s*execute\b`)
	call         = regexp.MustCompile(`(\w+)"?\s*\(`)
)

// analyze searches the source, and sets the hazards and calls.
func (c *code) analyze(source string) {
	isTruncated := len(source) >= maxSourceLength
	source = strings.ToLower(source)

	switch c.language {
	case "sql", "plpgsql":
		var isDynamic bool
		if source, isDynamic = executableText(source); isDynamic || isTruncated {
			c.hazards = append(c.hazards, &schema.DynamicSQL)
		}
	case "internal":
	case "plproxy":
		c.hazards = append(c.hazards, &remoteCalls)
	default:
		if isExtensionLibrary := c.language == "c" && c.extension != ""; !isExtensionLibrary {
			c.hazards = append(c.hazards, &otherLanguages)
		}
	}

	for _, h := range codeHazards {
		isExempt := h.isSafeInWrites && c.runs == "in writes"
		if !isExempt && h.pattern.MatchString(source) {
			c.hazards = append(c.hazards, h.finding)
		}
	}
	if recognizesOwnTransaction(source) {
		c.hazards = append(c.hazards, &ownTransaction)
	}
	for _, match := range call.FindAllStringSubmatch(source, -1) {
		c.calls = append(c.calls, strings.Clone(match[1]))
	}
	c.calls = slices.Compact(slices.Sorted(slices.Values(c.calls)))
}

// executableText removes what only mentions statements: comments, messages, and all strings unless the code executes some.
func executableText(source string) (text string, isDynamic bool) {
	withoutComments, text := strip(source)
	if isDynamic = execute.MatchString(text); isDynamic {
		text = withoutComments
	}
	text = raiseMessage.ReplaceAllString(text, "raise")

	// A variable may have the name of a statement, as in "notify boolean;".
	return declarations.ReplaceAllStringFunc(text, func(section string) string { return strings.ReplaceAll(section, ";", " ") }), isDynamic
}

// strip returns the source without its comments, and also without its strings. Dollar-quoted strings stay, because they
// often hold code, as in a DO statement.
func strip(source string) (withoutComments, withoutStrings string) {
	var full, bare strings.Builder
	for {
		match := token.FindStringIndex(source)
		if match == nil {
			return full.String() + source, bare.String() + source
		}
		before, found, rest := source[:match[0]], source[match[0]:match[1]], source[match[1]:]

		inFull, inBare := found, found
		switch found[0] {
		case '-':
			inFull, inBare = " ", " "
		case '/':
			inFull, inBare = " ", " "
			rest = afterComment(rest)
		case '$':
			var body string
			body, rest, _ = strings.Cut(rest, found)
			inFull = found + lineComment.ReplaceAllString(body, "") + found
			inBare = inFull
		case '\'', 'e':
			inBare = "''"
		}

		full.WriteString(before + inFull)
		bare.WriteString(before + inBare)
		source = rest
	}
}

// afterComment skips the rest of a block comment. Such comments nest.
func afterComment(source string) string {
	for depth := 1; depth > 0 && source != ""; {
		switch {
		case strings.HasPrefix(source, "/*"):
			depth++
			source = source[2:]
		case strings.HasPrefix(source, "*/"):
			depth--
			source = source[2:]
		default:
			source = source[1:]
		}
	}
	return source
}

func readCode(ctx context.Context, conn *pgx.Conn, closedSchemas []uint32) (all []*code, err error) {
	var c code
	var source []byte
	rows, _ := conn.Query(ctx, sqlCode, maxSourceLength, closedSchemas) // ForEachRow returns the error

	// A database with a schema for each tenant has thousands of copies of each function.
	type input struct {
		source                    [sha256.Size]byte
		language, extension, runs string
	}
	analyzed := map[input]code{}

	_, err = pgx.ForEachRow(rows, []any{&c.object, &c.name, &c.function, &c.language, &c.extension, &c.runs, &source, &c.tables}, func() error {
		next := c
		key := input{sha256.Sum256(source), c.language, c.extension, c.runs}
		if earlier, isCopy := analyzed[key]; isCopy {
			next.hazards = earlier.hazards
			next.calls = earlier.calls
		} else {
			next.analyze(string(source))
			analyzed[key] = next
		}

		next.function = strings.ToLower(next.function)
		all = append(all, &next)
		return nil
	})
	return all, err
}

// activeCode returns the code that a distributed transaction may run: the application's own, and the functions of
// extensions that this seems to call. The rest of an extension, such as the maintenance of pg_partman, is dormant.
func activeCode(all []*code) (active []*code) {
	uncalled := map[string][]*code{} // by function
	for _, c := range all {
		switch {
		case c.runs == "never":
		case c.extension == "":
			active = append(active, c)
		default:
			uncalled[c.function] = append(uncalled[c.function], c)
		}
	}

	for i := 0; i < len(active); i++ {
		for _, name := range active[i].calls {
			active = append(active, uncalled[name]...)
			delete(uncalled, name)
		}
	}
	return active
}

// checkCode adds a finding for each kind of hazard in the active code, and sets c.dormant and c.notifying.
func (c *checker) checkCode(ctx context.Context, conn *pgx.Conn, f *schema.Findings) error {
	closed, err := c.closedSchemas(ctx, conn)
	if err != nil {
		return err
	}
	all, err := readCode(ctx, conn, closed)
	if err != nil {
		return err
	}

	// The application's own statements may call such an extension, so it is reported even if no code does.
	objects := map[*schema.Finding][]string{}
	remoteFunctions := map[string]bool{}
	c.dormant = map[string]bool{}
	for _, code := range all {
		c.dormant[code.object] = true
		if slices.Contains(remoteExtensions, code.extension) {
			remoteFunctions[code.function] = true
			objects[&remoteCalls] = append(objects[&remoteCalls], "extension "+code.extension)
		}
	}

	active := activeCode(all)
	for _, code := range active {
		delete(c.dormant, code.object)
		if slices.Contains(remoteExtensions, code.extension) {
			continue
		}

		for _, hazard := range code.hazards {
			objects[hazard] = append(objects[hazard], code.object)
		}
		if slices.ContainsFunc(code.calls, func(name string) bool { return remoteFunctions[name] }) {
			objects[&remoteCalls] = append(objects[&remoteCalls], code.object)
		}
	}

	callers := callersOf(active)
	report := func(hazard *schema.Finding) {
		finding := *hazard
		finding.Tables = callers.tablesThatReach(active, objects[hazard])
		f.Report(finding, objects[hazard])
	}
	for _, h := range codeHazards {
		report(h.finding)
	}
	for _, hazard := range []*schema.Finding{&ownTransaction, &remoteCalls, &schema.DynamicSQL, &otherLanguages} {
		report(hazard)
	}

	c.notifying, err = notifyingCode(ctx, conn, active)
	c.hasScanned = err == nil
	return err
}
