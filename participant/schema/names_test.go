package schema_test

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/support/dbserver"
)

// The routines and the libraries run in the application's session. If they looked a name up on its search path, any
// role that may create objects there could run code as the application. These tests check all their SQL, also that which
// is added later. TestAgentIgnoresTheSearchPath in package postgres does the same for the agent.

// A routine must fix its search path, or be plain SQL in which no name depends on the path. The server resolves all
// names of such a body when the routine is created, so it is enough to create it again among shadows. A trigger cannot be
// plain SQL, so TestRoutinesSaveAndRestoreTheSearchPath runs cross_boundary among them.
func TestRoutinesIgnoreTheSearchPath(t *testing.T) {
	d := newPostgres(t)
	must(d, d.setup())
	must(d, pgServer.ShadowCatalog(d.Context(), d.name))

	const unfixed = ` FROM pg_proc WHERE pronamespace = 'concordat'::regnamespace AND ('search_path=pg_catalog, pg_temp' = ANY (proconfig)) IS NOT TRUE`
	d.want(d.root, "SELECT proname"+unfixed+" AND (prosecdef OR prolang <> (SELECT oid FROM pg_language WHERE lanname = 'sql')) ORDER BY 1", "cross_boundary\nvisit_row")

	shadowed := d.connect(d.adminUser)
	d.do(shadowed, "SET search_path = "+dbserver.ShadowPath)
	for routine := range strings.Lines(d.text(d.root, "SELECT concat(oid, ' ', oid::regprocedure)"+unfixed)) {
		id, name, _ := strings.Cut(routine, " ")
		// On this path, the definition qualifies the types of the parameters. The body is returned as it was written.
		definition := d.text(shadowed, fmt.Sprintf("SELECT pg_catalog.pg_get_functiondef(%s)", id))
		if _, err := shadowed.ExecContext(d.Context(), definition); err != nil {
			t.Errorf("%s: %v", strings.TrimSpace(name), err)
		}
	}

	for _, body := range []string{"SELECT lower('A')", "SELECT concat(1)", "SELECT 1 + 1", "SELECT nullif(1, 2)", "SELECT 1::text", "SELECT 1 FROM pg_locks"} {
		err := d.try(shadowed, "CREATE PROCEDURE public.control() LANGUAGE sql AS $body$"+body+"$body$")
		if !dbserver.ShadowError.MatchString(fmt.Sprint(err)) {
			t.Errorf("the check would miss %s: %v", body, err)
		}
	}
}

// The routines for settings treat search_path as any other setting, although most of their code runs with a fixed one.
func TestRoutinesSaveAndRestoreTheSearchPath(t *testing.T) {
	d := newPostgres(t)
	d.setUpAndServe()
	must(d, pgServer.ShadowCatalog(d.Context(), d.name))
	const first, local, session = dbserver.ShadowPath, dbserver.ShadowPath + ", local", dbserver.ShadowPath + ", session"

	d.do(d.app, "SET search_path = "+first, "BEGIN", beginBranch(oldestLibrary), "CALL $.save_settings('search_path', '')", "SET LOCAL search_path = "+local)
	state := d.text(d.app, "SELECT $.suspend_settings()")
	d.want(d.app, "SHOW search_path", first)

	d.do(d.app, "CALL $.resume_settings('"+state+"')")
	d.want(d.app, "SHOW search_path", local)

	d.do(d.app, "CALL $.save_settings('', 'search_path')", "SET search_path = "+session, "CALL $.keep_settings('search_path')", "SELECT $.restore_settings()")
	d.want(d.app, "SHOW search_path", session)

	d.do(d.app, "CALL $.end_call()")
	d.want(d.app, "SHOW search_path", first)
	d.do(d.app, "ROLLBACK")

	const insert = "INSERT INTO public.item VALUES (1)"
	d.do(d.app, "RESET search_path", "CREATE TABLE seen (path text)", triggerFunction("record", "INSERT INTO public.seen VALUES (pg_catalog.current_setting('search_path'))"),
		"CREATE CONSTRAINT TRIGGER record AFTER INSERT ON item INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION record()")
	d.do(d.app, "SET search_path = "+first, "BEGIN", beginBranch(oldestLibrary), insert, "SELECT $.restore_settings()",
		insert, "CALL $.save_settings('search_path', '')", "SET LOCAL search_path = "+local, "SELECT $.restore_settings()")
	d.want(d.app, "SELECT path FROM public.seen", first+"\n"+local)
	d.do(d.app, "ROLLBACK")
}

var (
	// commentOrString matches the comments and the string literals of Go, Java, Python and TypeScript. The first
	// group has a literal that is no docstring.
	commentOrString = regexp.MustCompile(`(?s)//[^\n]*|/\*.*?\*/|# [^\n]*|(?m:^ *)""".*?"""|'(?:\\.|[^'\\\n])'|` +
		`(""".*?"""|"(?:\\.|[^"\\\n])*"|'(?:\\.|[^'\\\n])*'|` + "`[^`]*`)")
	// notSQL matches the places in a literal where a program inserts a value, and comments that only MySQL executes.
	notSQL = regexp.MustCompile(`\$?\{[^{}]*\}|%[a-zA-Z]|/\*M?!.*?\*/`)

	call         = regexp.MustCompile(`([\w.]+)\(`)
	castOrTable  = regexp.MustCompile(`(?:::|\b(?:FROM|JOIN) +)([\w.]+)`)
	query        = regexp.MustCompile(`^\W*(SELECT|CALL|WITH|FROM|WHERE|AND|OR)\b`)
	quoted       = regexp.MustCompile(`'[^']*'|OPERATOR\(pg_catalog\.[^)]*\)|\(\*\)|@@\w+`)
	usesOperator = regexp.MustCompile(`[-+*/<>=~!@#%^&|]|\b(IN|I?LIKE|SIMILAR|BETWEEN|DISTINCT FROM|(?i:NULLIF))\b|\bCASE [^W]|\bCAST\(`)
)

// searchPathUses returns what PostgreSQL would look up on the search path in a string of a library. catalog has the names
// of pg_catalog. Libraries assemble statements from pieces, so every string counts, but only queries are searched for operators.
func searchPathUses(literal string, catalog []string) (uses []string) {
	text := notSQL.ReplaceAllString(literal, "")
	for _, match := range slices.Concat(call.FindAllStringSubmatch(text, -1), castOrTable.FindAllStringSubmatch(text, -1)) {
		name := match[1]
		if query.MatchString(text) {
			name = strings.ToLower(name)
		}
		if slices.Contains(catalog, name) {
			uses = append(uses, name)
		}
	}

	if query.MatchString(text) {
		uses = append(uses, usesOperator.FindAllString(namedArgument.ReplaceAllString(quoted.ReplaceAllString(text, ""), ""), -1)...)
	}
	return uses
}

var namedArgument = regexp.MustCompile(`\w+ => `)

func TestLibrariesIgnoreTheSearchPath(t *testing.T) {
	d := newPostgres(t)
	catalog := strings.Fields(d.text(d.root, `SELECT proname FROM pg_proc WHERE pronamespace = 'pg_catalog'::regnamespace AND proname <> 'current_user'
		UNION SELECT typname FROM pg_type WHERE typnamespace = 'pg_catalog'::regnamespace`)) // a table has a type too

	for _, bad := range []string{`"SELECT MIN(name)"`, `"concat(x)"`, `"]::text"`, `"SELECT 1 FROM pg_locks"`, `" WHERE a = 1"`, `"SELECT a IN (1)"`} {
		if len(searchPathUses(bad, catalog)) == 0 {
			t.Errorf("the check would miss %s", bad)
		}
	}

	isSource := regexp.MustCompile(`^go/.*\.go$|^java/.*/src/main/.*\.java$|^python/src/.*\.py$|^typescript/src/.*\.ts$`)
	isTestOrMySQL := regexp.MustCompile(`_test\.go$|(?i:/_?mysql2?\.\w+$)`)
	// Libraries do not send these. They compare an ORM's statements with them.
	recognized := map[string]string{
		"go/internal/adapters/sqldb/conn.go":        `"SELECT VERSION()"`,
		"typescript/src/adapters/drivers/prisma.ts": `"SELECT set_config($1, $2, false)"`,
		"typescript/src/localtx/session.ts":         `"select version();"`,
	}
	libraries := os.DirFS("../../sdk")
	languages := map[string]bool{}
	must(t, fs.WalkDir(libraries, ".", func(path string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.Name() == "node_modules":
			return fs.SkipDir
		case !isSource.MatchString(path) || isTestOrMySQL.MatchString(path):
			return nil
		}

		source, err := fs.ReadFile(libraries, path)
		for _, match := range commentOrString.FindAllStringSubmatch(string(source), -1) {
			if strings.Contains(match[1], "CALL concordat.begin_branch") {
				languages[filepath.Ext(path)] = true
			}
			if uses := searchPathUses(match[1], catalog); len(uses) > 0 && recognized[path] != match[1] {
				t.Errorf("sdk/%s: %s: qualify %q with pg_catalog, or move the statement into a routine", path, match[1], uses)
			}
		}
		return err
	}))
	if len(languages) != 4 {
		t.Errorf("found the statements of only these libraries: %v", languages)
	}
}
