package pgschema

// A branch compares the settings that the table concordat.setting names, to notice what functions and triggers change.
// PostgreSQL cannot list custom settings, so setup and the checks look for their names in the database's source code.
// A wrong match only adds a comparison. The scope of a change is never taken from there: the administrator declares it.

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// maxSettings limits the table, because every branch reads all its settings, and any role that may create a function
// can add names to the source code.
const maxSettings = 500

var (
	// settingName matches the names that are safe in a literal, and reservedSetting those that the routines and the
	// libraries change themselves. The table has the same checks.
	settingName     = regexp.MustCompile(`^[a-z0-9_.$]{1,200}$`)
	reservedSetting = regexp.MustCompile(`^concordat[.]|^transaction_(isolation|read_only|deferrable)$`)
)

func canCompare(setting string) bool {
	return settingName.MatchString(setting) && !reservedSetting.MatchString(setting)
}

// sqlSettingUses lists the settings that the database's own code changes, and the custom ones that it reads: a statement
// may change those under a computed name. The empty name stands for all that the code itself computes.
// Printing a view, policy, default or constraint locks its table, so it prints only those whose parse tree has one of the functions.
// It skips temporary objects, which every role may create.
const sqlSettingUses = `WITH trees (pattern) AS (
	SELECT ':funcid (' || string_agg(oid::text, '|') || ') ' FROM pg_proc WHERE proname IN ('current_setting', 'set_config') AND pronamespace = 'pg_catalog'::regnamespace
),
temporary_tables AS (SELECT oid FROM pg_class WHERE relpersistence = 't'),
sources (catalog, id, source) AS MATERIALIZED (
	SELECT catalog, id, lower(source COLLATE "C") FROM (
		SELECT tableoid, oid, coalesce(pg_get_function_sqlbody(oid), prosrc) COLLATE "C" FROM pg_proc
		WHERE oid >= 16384 AND pronamespace IS DISTINCT FROM to_regnamespace('concordat') -- lower ones are built in
			AND pronamespace NOT IN (SELECT oid FROM pg_namespace WHERE starts_with(nspname, 'pg_temp_'))
		UNION ALL SELECT pg_rewrite.tableoid, oid, pg_get_ruledef(oid) FROM pg_rewrite, trees
		WHERE oid >= 16384 AND ev_action::text ~ pattern AND ev_class NOT IN (TABLE temporary_tables)
		UNION ALL SELECT pg_policy.tableoid, oid, concat(pg_get_expr(polqual, polrelid), pg_get_expr(polwithcheck, polrelid)) FROM pg_policy, trees
		WHERE concat(polqual, polwithcheck) ~ pattern AND polrelid NOT IN (TABLE temporary_tables)
		UNION ALL SELECT pg_attrdef.tableoid, oid, pg_get_expr(adbin, adrelid) FROM pg_attrdef, trees
		WHERE adbin::text ~ pattern AND adrelid NOT IN (TABLE temporary_tables)
		UNION ALL SELECT pg_constraint.tableoid, oid, pg_get_expr(conbin, conrelid) FROM pg_constraint, trees
		WHERE conbin::text ~ pattern AND conrelid NOT IN (TABLE temporary_tables)
	) AS texts (catalog, id, source)
),
uses (catalog, id, name, changed, local) AS (
	SELECT catalog, id, match[1], false, NULL::boolean FROM sources, regexp_matches(source, '\mcurrent_setting"?\s*\(\s*''+(\w+\.[\w.]+)''', 'g') AS match
	UNION
	-- The second pattern skips the first two arguments, which may have two levels of parentheses.
	SELECT catalog, id, coalesce(substring(arguments FROM '^''+([\w.]+)''+(?:::text)?\s*,'), ''), true,
		substring(arguments FROM '^(?:[^()]|\((?:[^()]|\([^()]*\))*\))*,\s*''?(true|false|t(?='')|f(?=''))''?\s*\)')::boolean
	FROM sources, regexp_split_to_table(source, '\mset_config"?\s*\(\s*') WITH ORDINALITY AS calls (arguments, number)
	WHERE strpos(source, 'set_config') > 0 AND number > 1
	UNION
	-- The SET of an UPDATE follows the name of a table, and so does not match. Line comments are removed, but not from strings.
	SELECT catalog, id, CASE match[2] WHEN 'schema' THEN 'search_path' WHEN 'time' THEN 'timezone' WHEN 'authorization' THEN 'session_authorization'
			WHEN 'characteristics' THEN 'default_transaction_read_only' WHEN 'all' THEN '' ELSE match[2] END,
		true, match[1] IS NOT NULL
	FROM sources, regexp_matches(regexp_replace(replace(source, '"."', '.'), '(''[^''\n]*'')|--[^\n]*', '\1 ', 'g'),
		'(?:^|[;''$/]|\m(?:begin|then|else|loop))\s*(?:re)?set\s+(local\s+)?(?:session\s+)*"?([\w.]*\w)["\s=;'']', 'g') AS match
	UNION
	-- EXECUTE 'SET ' || name, or EXECUTE format('SET LOCAL app.%s ...').
	SELECT catalog, id, '', true, NULL FROM sources
	WHERE source ~ '\mexecute\s*(format\s*\(\s*)?(''+|\$\w*\$)\s*(re)?set\s+(local\s+|session\s+)?"?[\w.]*(%|''+\s*\|\|)'
)
SELECT uses.name, array_agg(` + sqlObjectName + `) FILTER (WHERE NOT changed), array_agg(` + sqlObjectName + `) FILTER (WHERE changed),
	bool_or(local) IS TRUE, bool_or(NOT local) IS TRUE
FROM uses LEFT JOIN pg_settings s ON lower(s.name) = uses.name
WHERE CASE WHEN s.name IS NULL THEN uses.name ~ '[.]' OR uses.name IN ('', 'role', 'session_authorization')
	-- Only an administrator may read the last kind, so a branch could not compare it.
	ELSE s.context = 'user' OR s.context = 'superuser' AND s.name !~ '_(path|libraries)$' END
GROUP BY 1 ORDER BY 1`

// settingUse is what the database's source code seems to do with a setting.
type settingUse struct {
	Name                       string
	ReadBy, ChangedBy          []string // values of sqlObjectName
	ForTransaction, ForSession bool     // neither is set if the scope is computed
}

// advice returns what to do about a setting that is changed, and has no declared scope.
func (u settingUse) advice() string {
	declare := "run " + schema.SetupCommand + " with --setting " + shell.Quote(u.Name)
	switch {
	case u.ForTransaction && u.ForSession:
		return "it seems to be changed both for the transaction and for the session, but can have only one scope: make those changes agree, and then " +
			declare + "=transaction or =session"
	case u.ForTransaction:
		return "if the change acts like SET LOCAL, " + declare + "=transaction"
	case u.ForSession:
		return "if the change acts like SET, " + declare + "=session"
	}
	return declare + "=transaction if the change acts like SET LOCAL, or =session if it acts like SET"
}

// errLockedTable is the error of findSettings if it cannot print a view, policy or default.
var errLockedTable = errors.New("a table is locked, so the settings that the database's code uses are unknown")

// findSettings searches the source code. It leaves out the names that a branch cannot compare, except the empty one.
func findSettings(ctx context.Context, conn *pgx.Conn) (uses []settingUse, err error) {
	err = read(ctx, conn, func() error {
		if _, err := conn.Exec(ctx, sqlBriefLockWaits); err != nil {
			return err
		}
		rows, _ := conn.Query(ctx, sqlSettingUses, pgx.QueryExecModeExec) // CollectRows returns the error
		uses, err = pgx.CollectRows(rows, pgx.RowToStructByPos[settingUse])
		return err
	})
	if codeOf(err) == lockNotAvailable {
		return nil, errLockedTable
	}
	return slices.DeleteFunc(uses, func(u settingUse) bool { return u.Name != "" && !canCompare(u.Name) }), err
}

// readScopes returns the settings of the table with their scopes, which are empty unless they are declared.
func readScopes(ctx context.Context, conn *pgx.Conn) (scopes map[string]string, err error) {
	err = conn.QueryRow(ctx, `SELECT coalesce(jsonb_object_agg(name, scope), '{}')
FROM (SELECT name, CASE WHEN min(scope) = max(scope) THEN min(scope) ELSE '' END AS scope FROM concordat.setting GROUP BY name) AS settings`).Scan(&scopes)
	return scopes, err
}

// unlisted returns the settings of the source code that the table lacks.
func unlisted(uses []settingUse, scopes map[string]string) (names []string) {
	for _, use := range uses {
		if _, isListed := scopes[use.Name]; !isListed && use.Name != "" {
			names = append(names, use.Name)
		}
	}
	return names
}

var settingsPage = schema.Manual("guides/postgres.md#settings-changed-by-functions")

// checkSettings compares the settings of the source code with the table, as it will be after any setup.
func (c *checker) checkSettings(ctx context.Context, conn *pgx.Conn, f *schema.Findings) error {
	uses, err := findSettings(ctx, conn)
	if err != nil {
		return err
	}
	scopes := map[string]string{}
	if c.isSetUp {
		if scopes, err = readScopes(ctx, conn); err != nil {
			return err
		}
	}
	maps.Copy(scopes, c.options.Settings)

	added := unlisted(uses, scopes)
	if count := len(scopes) + len(added); count > maxSettings {
		category := schema.WrongData
		if c.listsSettings {
			category = schema.Blocker
		}
		f.Add(schema.Finding{
			Category: category, Subject: "settings", Page: settingsPage,
			Consequence: fmt.Sprintf("branches would compare %d settings, and at most %d are allowed", count, maxSettings),
			Fix:         "drop the functions, views, policies and defaults that use needless ones, delete those from the table concordat.setting, and run " + schema.SetupCommand + " again",
		}, added...)
		return nil
	}

	c.unlisted = added
	if c.listsSettings {
		for _, name := range added {
			scopes[name] = ""
		}
	}
	for _, use := range uses {
		scope, isListed := scopes[use.Name]
		use.check(f, scope, isListed, c.dormant)
	}
	if len(*f) == 0 {
		f.Check(true, "none needs a declaration", schema.Finding{Subject: "settings"})
	}

	// The libraries run deferred triggers before every change of a setting that they can see.
	var triggers []string
	if hasUnseenChanges := len(f.In(schema.WrongData)) > 0; hasUnseenChanges {
		triggers, err = selectNames(ctx, conn, sqlDeferredTriggers)
	}
	f.Report(deferredTriggers, triggers)
	return err
}

// check adds a finding if the setting is computed, is missing from the table, or lacks a required scope.
//
// Dormant code gets no finding about scopes. If the application does call it, a listed setting makes that call fail with
// an error that asks for the scope.
func (u settingUse) check(f *schema.Findings, scope string, isListed bool, dormant map[string]bool) {
	add := func(category schema.Category, objects []string, consequence, fix string) {
		f.Add(schema.Finding{Category: category, Subject: "setting " + u.Name, Consequence: consequence, Fix: fix, Page: settingsPage}, objects...)
	}
	changedBy := slices.DeleteFunc(slices.Clone(u.ChangedBy), func(object string) bool { return dormant[object] })
	isChanged := len(changedBy) > 0
	isComparedAtPrepare := u.Name == "role" || u.Name == "search_path"

	switch {
	case u.Name == "":
		if isChanged {
			f.Add(computedSettings, changedBy...)
		}
	case !isListed && isChanged && isComparedAtPrepare:
		add(schema.WrongData, changedBy, "this code changes it. Until its scope is declared, that fails a branch that writes, and may go unnoticed in one that only reads", u.advice())
	case !isListed && isChanged:
		add(schema.WrongData, changedBy, "this code changes it, but branches do not compare it yet, so the request's later transactions inherit the value", u.advice())
	case !isListed:
		add(schema.WrongData, slices.Concat(u.ReadBy, u.ChangedBy), "this code uses it, but branches do not compare it yet. "+
			"If a function changes it, the request's later transactions inherit the value", "run "+schema.SetupCommand+" again")
	case !isChanged:
	case scope == "":
		add(schema.Refused, changedBy, "this code changes it, which fails a distributed transaction until its scope is declared", u.advice())
	case u.ForTransaction && scope == "session", u.ForSession && scope == "transaction":
		add(schema.WrongData, changedBy, "it is declared with the scope "+scope+", but this code seems to change it with the other one",
			"make the code agree with the declaration, or run "+schema.SetupCommand+" with another --setting")
	}
}

var computedSettings = schema.Finding{
	Category: schema.WrongData, Name: schema.ComputedSettings, Subject: "computed settings", Page: settingsPage,
	Consequence: "this code changes a setting under a computed name. Unless that name is declared, the request's later transactions inherit the value",
	Fix:         "run " + schema.SetupCommand + " with --setting NAME=transaction or NAME=session for each such name. Then accept this finding, because only you know the names",
}

// checkSettingsAnswer adds a finding if sqlAnswerIsOutdated holds.
func checkSettingsAnswer(ctx context.Context, conn *pgx.Conn, f *sqlbranch.Findings) error {
	var outdated, hasRows bool
	err := conn.QueryRow(ctx, "SELECT "+sqlAnswerIsOutdated+", EXISTS (SELECT FROM concordat.setting)", pgx.QueryExecModeExec).Scan(&outdated, &hasRows)
	if err != nil || !outdated {
		return err
	}

	problem := "the table concordat.setting has rows, but concordat.lists_settings() does not say so, and branches may ignore them"
	if !hasRows {
		problem = "the table concordat.setting is empty, but concordat.lists_settings() does not say so"
	}
	f.Check(false, pb.Finding_BROKEN, "list of settings", "", problem+". That happens when rows are changed by hand or by logical replication",
		"run "+schema.SetupCommand+" again")
	return nil
}

// sqlAnswerIsOutdated is the condition that concordat.lists_settings() disagrees with the table. It reads the function's
// body, so that it also holds if the function is missing.
const sqlAnswerIsOutdated = `pg_get_function_sqlbody(to_regprocedure('concordat.lists_settings()')) IS DISTINCT FROM 'RETURN ' || EXISTS (SELECT FROM concordat.setting)`

// sqlUpdateAnswer makes concordat.lists_settings() agree with the table. The server decides that, and not the plan,
// because a printed script may run much later. The lock keeps out other writers of the table, but no branch.
// The function is replaced only if it must be, because every session then plans begin_branch again. It keeps its owner and grants.
const sqlUpdateAnswer = `DO $$ BEGIN
	LOCK TABLE concordat.setting IN SHARE ROW EXCLUSIVE MODE;
	IF ` + sqlAnswerIsOutdated + ` THEN
		EXECUTE 'CREATE OR REPLACE FUNCTION concordat.lists_settings() RETURNS boolean IMMUTABLE LANGUAGE sql RETURN ' || EXISTS (SELECT FROM concordat.setting);
	END IF;
END $$`

// planSettings records the administrator's declarations, and the names that are new in the source code.
func (p *planner) planSettings(ctx context.Context) error {
	uses, err := findSettings(ctx, p.conn)
	if errors.Is(err, errLockedTable) { // the declarations can still be stored
		p.Warn("%s: repeat this command", err)
	} else if err != nil {
		return err
	}

	scopes := map[string]string{}
	if p.schemaExists() {
		if scopes, err = readScopes(ctx, p.conn); err != nil {
			return fmt.Errorf("read the table concordat.setting: %w", err)
		}
	}

	for _, name := range slices.Sorted(maps.Keys(p.options.Settings)) {
		scope := p.options.Settings[name]
		validName := canCompare(name)
		validScope := scope == "transaction" || scope == "session"
		p.Require(validName, "--setting: the name %q must consist of 1 to 200 of [a-z0-9_.$], and be neither Concordat's nor a mode of the transaction", name)
		p.Require(validScope, "--setting: the scope of %s must be transaction or session, got %q", name, scope)

		if validName && validScope && scopes[name] != scope {
			p.Add("DELETE FROM concordat.setting WHERE name = '%s'", name)
			p.Add("INSERT INTO concordat.setting VALUES ('%s', '%s')", name, scope)
			scopes[name] = scope
		}
	}

	if added := unlisted(uses, scopes); len(scopes)+len(added) <= maxSettings { // otherwise checkSettings refuses the database
		for _, name := range added {
			p.Add("INSERT INTO concordat.setting VALUES ('%s', NULL)", name)
		}
	}

	p.Add("%s", sqlUpdateAnswer)
	return nil
}
