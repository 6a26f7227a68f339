package schema_test

import (
	"context"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/participant/schema"
	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/participant/schema/pgschema"
	"github.com/concordat-tx/concordat/test/support/dbserver"
)

// hazard is one kind of finding, with a database that has it and a similar one that does not.
type hazard struct {
	subject      string
	category     schema.Category
	safe, unsafe []string // statements of an administrator
	objects      string
}

func (d *database) checkAs(user string) schema.Findings {
	return d.checkWithin(user, schema.CheckTimeout)
}

func (d *database) checkWithin(user string, limit time.Duration) schema.Findings {
	d.Helper()
	admin, err := either(d, pgschema.Connect, myschema.Connect)(d.Context(), d.dsn(user), d.source)
	must(d, err)
	defer admin.Close()

	ctx, cancel := context.WithTimeout(d.Context(), limit)
	defer cancel()
	return admin.Check(ctx).Findings
}

// find returns the finding about a subject. Its category is empty if there is none.
func (d *database) find(findings schema.Findings, subject string) schema.Finding {
	i := slices.IndexFunc(findings, func(f schema.Finding) bool { return f.Subject == d.expand(subject) })
	if i < 0 {
		return schema.Finding{}
	}
	return findings[i]
}

func (d *database) wantFinding(findings schema.Findings, subject string, category schema.Category, objects string) schema.Finding {
	d.Helper()
	f := d.find(findings, subject)
	if got := strings.Join(f.Objects, ", "); f.Category != category || got != d.expand(objects) {
		d.Errorf("%s: got %q for %q, want %q for %q", subject, f.Category, got, category, d.expand(objects))
	}
	return f
}

// tryHazards creates all safe variants, and then all unsafe ones. Setup must use the same words as the check.
func (d *database) tryHazards(user string, hazards []hazard) schema.Findings {
	d.Helper()
	for _, h := range hazards {
		d.do(d.root, h.safe...)
	}
	findings := d.checkAs(user)
	for _, h := range hazards {
		if f := d.find(findings, h.subject); f.Category != schema.Passed && f.Category != "" {
			d.Errorf("a safe database has the finding %s", f)
		}
	}

	for _, h := range hazards {
		d.do(d.root, h.unsafe...)
	}
	findings = d.checkAs(user)
	plan := d.plan()
	for _, h := range hazards {
		f := d.wantFinding(findings, h.subject, h.category, h.objects)
		if h.category == schema.Blocker {
			d.mentions(plan.Err(), f.String())
		} else {
			d.mentions(plan.Warnings, f.String())
		}
	}
	wantPages(d.T, findings)
	return findings
}

// wantPages checks that each finding links to a heading of the manual.
func wantPages(t *testing.T, findings schema.Findings) {
	for _, f := range findings {
		if f.Category == schema.Passed {
			continue
		}

		path, anchor, _ := strings.Cut(strings.TrimPrefix(f.Page, schema.Manual("")), "#")
		page, err := os.ReadFile("../../docs/" + path)
		heading := regexp.MustCompile(`(?im)^#+ ` + strings.ReplaceAll(anchor, "-", "[- ]") + `$`)
		if err != nil || !heading.Match(page) || f.Consequence == "" || f.Fix == "" {
			t.Errorf("this finding lacks a consequence, a fix or a page: %s", f)
		}
	}
}

func triggerFunction(name, body string) string {
	return "CREATE FUNCTION " + name + "() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN " + body + "; RETURN NULL; END $$"
}

func onInsert(name string) string {
	return "CREATE TRIGGER " + name + " AFTER INSERT ON item EXECUTE FUNCTION " + name + "()"
}

// inExtension makes a function a member of an extension.
func inExtension(name string) string { return "ALTER EXTENSION plpgsql ADD FUNCTION " + name }

// registerExtension stands in for an extension that Debian does not have. The check reads only its name.
func registerExtension(name string) string {
	return fmt.Sprintf("INSERT INTO pg_extension SELECT max(oid::int) + 1000000, '%s', 10, 11, false, '1' FROM pg_extension", name)
}

var postgresHazards = []hazard{
	{"Citus", schema.Blocker, []string{"CREATE SCHEMA citus", registerExtension("citus_columnar")}, []string{registerExtension("citus")}, ""},
	{"pg_net", schema.Other, []string{"CREATE SCHEMA net"}, []string{registerExtension("pg_net")}, ""},
	{
		"logical replication", schema.Blocker,
		[]string{"CREATE PUBLICATION items FOR TABLE item"}, []string{"CREATE PUBLICATION everything FOR ALL TABLES"}, "publication everything",
	},
	{
		"unlogged tables", schema.WrongData,
		[]string{"CREATE TEMPORARY TABLE scratch (n int)", "CREATE UNLOGGED TABLE queue (n int)", "ALTER EXTENSION plpgsql ADD TABLE queue"},
		[]string{"CREATE UNLOGGED TABLE cache (n serial PRIMARY KEY)"}, "public.cache",
	},
	{
		"event triggers", schema.Other,
		[]string{
			"CREATE FUNCTION on_ddl() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN NOTIFY reload; END $$",
			"CREATE EVENT TRIGGER drops ON sql_drop EXECUTE FUNCTION on_ddl()",
			"CREATE EVENT TRIGGER rules ON ddl_command_end WHEN TAG IN ('CREATE RULE') EXECUTE FUNCTION on_ddl()",
			"CREATE EVENT TRIGGER disabled ON ddl_command_end EXECUTE FUNCTION on_ddl()", "ALTER EVENT TRIGGER disabled DISABLE",
		},
		[]string{"CREATE EVENT TRIGGER all_ddl ON ddl_command_end EXECUTE FUNCTION on_ddl()"}, "all_ddl",
	},
	{
		"session-level advisory locks", schema.WrongData,
		[]string{function("unlock", "PERFORM pg_advisory_unlock(1); -- not pg_advisory_lock(1)\nRAISE 'call pg_advisory_lock(1) first'")},
		[]string{function("take", "PERFORM PG_ADVISORY_LOCK(1)"), "CREATE POLICY shared ON item USING (pg_try_advisory_lock_shared(n))"},
		"function public.take(), policy shared on table public.item",
	},
	{
		"transaction-level advisory locks", schema.WrongData,
		[]string{
			triggerFunction("serialize", "PERFORM pg_advisory_xact_lock(1); LOCK TABLE item"), onInsert("serialize"),
			function("maintain", "PERFORM pg_advisory_xact_lock(1)"), inExtension("maintain"),
			function("enqueue_inner", "PERFORM pg_advisory_xact_lock(2)"), inExtension("enqueue_inner"),
			function("enqueue", "PERFORM enqueue_inner()"), inExtension("enqueue"),
		},
		[]string{"CREATE VIEW locking AS SELECT pg_try_advisory_xact_lock(1)", function("send", "PERFORM public.enqueue()")},
		"function public.enqueue_inner(), view public.locking",
	},
	{
		"LOCK TABLE", schema.WrongData,
		[]string{function("lock_row", "PERFORM FROM item FOR UPDATE; INSERT INTO log VALUES ('lock table item')")},
		[]string{function("lock_table", "LOCK item IN SHARE MODE")}, "function public.lock_table()",
	},
	{
		"NOTIFY and LISTEN", schema.Refused,
		[]string{
			"CREATE FUNCTION flag() RETURNS void LANGUAGE plpgsql AS $$ DECLARE n int; notify boolean; BEGIN notify := true; /* NOTIFY a; */ END $$",
			triggerFunction("unused", "NOTIFY changes"),
		},
		[]string{
			triggerFunction("announce", "NOTIFY changes, 'new'"), onInsert("announce"),
			"CREATE FUNCTION wake() RETURNS void RETURN pg_notify('a', 'b')", "CREATE RULE tell AS ON UPDATE TO item DO ALSO NOTIFY changes",
			function("quoted", "RAISE NOTICE $m$don't$m$; PERFORM pg_notify('a', 'b')"),
		},
		"function public.announce(), function public.quoted(), function public.wake(), rule tell on table public.item",
	},
	{
		"temporary tables", schema.Refused,
		[]string{function("template", "CREATE TABLE temperature (n int); INSERT INTO temp VALUES (1)")},
		[]string{function("with_scratch", "CREATE TEMPORARY TABLE IF NOT EXISTS scratch (n int)"), function("built", "EXECUTE 'CREATE TEMP TABLE ' || a")},
		"function public.built(), function public.with_scratch()",
	},
	{
		"REFRESH MATERIALIZED VIEW CONCURRENTLY", schema.Refused,
		[]string{function("rebuild", "REFRESH MATERIALIZED VIEW totals")}, []string{function("refresh", "REFRESH MATERIALIZED VIEW CONCURRENTLY totals")}, "function public.refresh()",
	},
	{
		"cursors WITH HOLD", schema.Refused,
		[]string{"CREATE FUNCTION open_cursor() RETURNS void LANGUAGE sql AS 'DECLARE c CURSOR WITHOUT HOLD FOR SELECT'"},
		[]string{"CREATE FUNCTION hold_cursor() RETURNS void LANGUAGE sql AS 'DECLARE c CURSOR WITH HOLD FOR SELECT'"}, "function public.hold_cursor()",
	},
	{
		"procedures that end the transaction", schema.Refused,
		[]string{"CREATE PROCEDURE mark() LANGUAGE plpgsql AS $$ BEGIN UPDATE item SET state = 'commit;'; END $$"},
		[]string{"CREATE PROCEDURE batch() LANGUAGE plpgsql AS $$ BEGIN DELETE FROM item; COMMIT; END $$"}, "function public.batch()",
	},
	{
		"dynamic SQL", schema.NotAnalyzed,
		[]string{function("share", "GRANT EXECUTE ON FUNCTION share TO PUBLIC")}, nil, "function public.built()",
	},
	{
		"remote calls", schema.WrongData,
		[]string{function("dblink_report", "PERFORM 1"), function("report", "PERFORM dblink_report()")},
		[]string{"CREATE EXTENSION dblink", function("audit", "PERFORM dblink_exec('a', 'DELETE FROM t')")}, "extension dblink, function public.audit()",
	},
	{
		"foreign tables of postgres_fdw", schema.Refused,
		[]string{"CREATE EXTENSION postgres_fdw", "CREATE SERVER remote FOREIGN DATA WRAPPER postgres_fdw"},
		[]string{"CREATE FOREIGN TABLE remote_item (n int) SERVER remote"}, "public.remote_item",
	},
	{
		"foreign tables of other wrappers", schema.WrongData,
		[]string{"CREATE EXTENSION file_fdw", "CREATE SERVER files FOREIGN DATA WRAPPER file_fdw", "CREATE FOREIGN TABLE csv (n int) SERVER files OPTIONS (filename '/dev/null')"},
		[]string{
			"CREATE FUNCTION other_handler() RETURNS fdw_handler LANGUAGE c AS '$libdir/postgres_fdw', 'postgres_fdw_handler'",
			"CREATE FOREIGN DATA WRAPPER other HANDLER other_handler", "CREATE SERVER other FOREIGN DATA WRAPPER other", "CREATE FOREIGN TABLE other_item (n int) SERVER other",
		},
		"public.other_item",
	},
	{"code in other languages", schema.NotAnalyzed, []string{"CREATE TYPE span AS RANGE (subtype = float8)"}, nil, "function public.other_handler()"},
	{
		"setting app.tenant", schema.Refused,
		[]string{function("maintain_tenant", "SET LOCAL app.tenant = 1"), inExtension("maintain_tenant")},
		[]string{function("log_in", "SET LOCAL app.tenant = 1")}, "function public.log_in()",
	},
	{
		"computed settings", schema.WrongData,
		[]string{function("maintain_any", "PERFORM set_config(name, '', true)"), inExtension("maintain_any")},
		[]string{function("set_any", "PERFORM set_config(name, '', true)")}, "function public.set_any()",
	},
	{
		"deferred triggers", schema.WrongData,
		[]string{
			triggerFunction("balance", "PERFORM 1"), "CREATE TABLE entry (n int PRIMARY KEY, parent int REFERENCES entry DEFERRABLE INITIALLY DEFERRED)",
			"CREATE CONSTRAINT TRIGGER balanced AFTER INSERT ON entry INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION balance()",
			"CREATE CONSTRAINT TRIGGER balanced AFTER INSERT ON item INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION balance()",
		},
		nil, "balanced on public.entry, balanced on public.item",
	},
	{
		"names of deferred triggers", schema.Refused,
		nil, []string{"CREATE TABLE account (n int CONSTRAINT balanced CHECK (n = 0))"}, "balanced on public.entry, balanced on public.item",
	},
}

func TestHazardsOfDeferredTriggers(t *testing.T) {
	d := newPostgres(t)
	deferred := func(table, function string) string {
		return "CREATE TABLE " + table + " (n int); CREATE CONSTRAINT TRIGGER late AFTER INSERT ON " + table + " INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION " + function + "()"
	}
	d.options.AppUsers = []string{d.name}
	d.tryHazards(d.name, []hazard{
		{
			"deferred triggers in closed schemas", schema.Refused,
			[]string{triggerFunction("balance", "PERFORM 1"), "CREATE SCHEMA private", deferred("private.posting", "balance")},
			[]string{function("post", "INSERT INTO private.posting VALUES (1)") + " SECURITY DEFINER"}, "late on private.posting",
		},
		{
			"deferred triggers that fire others", schema.Refused,
			[]string{triggerFunction("note", "INSERT INTO item SELECT n FROM posting"), deferred("refund", "note")},
			[]string{triggerFunction("fee", `insert into "private".posting VALUES (1)`), deferred("sale", "fee")}, "late on public.sale",
		},
	})

	d.do(d.root, "GRANT USAGE ON SCHEMA private TO $DB")
	d.wantFinding(d.checkAs(d.name), "deferred triggers in closed schemas", schema.Passed, "")
}

// An ordinary role can find every hazard, even one without any privilege on the objects.
func TestHazardsOfPostgreSQL(t *testing.T) {
	d := newPostgres(t)
	d.do(d.root, "CREATE ROLE $DB_guest LOGIN PASSWORD '"+pgServer.Password()+"'")
	a := d.setUpAndServe()

	// These two concern only a setup that changes the tables.
	before := newPostgres(t)
	isAboutSetup := func(h hazard) bool { return h.subject == "logical replication" || h.subject == "event triggers" }
	before.tryHazards(before.name, slices.DeleteFunc(slices.Clone(postgresHazards), func(h hazard) bool { return !isAboutSetup(h) }))

	d.do(d.root, "INSERT INTO concordat.setting VALUES ('app.tenant', NULL)")
	must(d, d.setup())
	hazards := slices.DeleteFunc(slices.Clone(postgresHazards), isAboutSetup)
	findings := d.tryHazards(d.name+"_guest", hazards)
	for _, h := range hazards {
		f := d.find(findings, h.subject).Proto()
		d.mentions(d.finding(a, h.subject), fmt.Sprint(f.GetLevel(), " ", f.GetMessage(), "; ", f.GetMend()))
	}
	d.mentions(d.finding(a, "Citus"), "BROKEN")
}

func procedure(name, body string) string {
	return "CREATE PROCEDURE " + name + "() BEGIN " + body + "; END"
}

func storedFunction(name, body string) string {
	return "CREATE FUNCTION " + name + "() RETURNS INT DETERMINISTIC BEGIN " + body + "; RETURN 1; END"
}

func mysqlHazards() []hazard {
	hazards := []hazard{
		{
			"nontransactional tables", schema.WrongData,
			[]string{"ALTER TABLE item ADD PRIMARY KEY (n)", "CREATE VIEW myisam AS SELECT 1"},
			[]string{"CREATE TABLE audit (a TEXT, FULLTEXT (a)) ENGINE=MyISAM", "CREATE TABLE cache (n INT) ENGINE=MEMORY"}, "audit (MyISAM), cache (MEMORY)",
		},
		{
			"nontransactional tables of other databases", schema.WrongData,
			[]string{
				"CREATE DATABASE $DB_logs", "CREATE TABLE $DB_logs.safe (n INT)", "CREATE TABLE $DB_logs.unused (n INT) ENGINE=MyISAM", "CREATE TABLE $DB_logs.used (n INT) ENGINE=MyISAM",
				"CREATE TRIGGER to_safe AFTER INSERT ON item FOR EACH ROW INSERT INTO $DB_logs.safe (n) VALUES (NEW.n)",
			},
			[]string{"CREATE TRIGGER to_used AFTER UPDATE ON item FOR EACH ROW INSERT INTO `$DB_logs`.`used` VALUES (NEW.n)"}, "$DB_logs.used (MyISAM)",
		},
		{
			"code of other databases", schema.NotAnalyzed,
			[]string{procedure("at_home", "CALL $DB.other(); SELECT i.n FROM item i"), "CREATE VIEW $DB_logs.front AS SELECT n FROM $DB_logs.unused"},
			[]string{
				procedure("abroad", "CALL $DB_logs.record(); INSERT INTO $DB_logs.front VALUES (1)"),
				"CREATE TRIGGER $DB_logs.onward AFTER INSERT ON $DB_logs.safe FOR EACH ROW INSERT INTO $DB_logs.unused VALUES (1)",
			},
			"$DB_logs.front, $DB_logs.record, $DB_logs.safe",
		},
		{
			"FULLTEXT indexes", schema.WrongData,
			[]string{"CREATE TABLE note (n INT PRIMARY KEY, a TEXT, KEY (a(9)))"}, []string{"CREATE TABLE article (n INT PRIMARY KEY, a TEXT, b TEXT, FULLTEXT (a, b))"}, "article",
		},
		{
			"tables without a primary key", schema.Other,
			[]string{"CREATE TABLE as_good (n INT NOT NULL UNIQUE)", "/*M! CREATE SEQUENCE s */ /*!80000 DO 0 */"},
			[]string{"CREATE TABLE nullable (m INT NOT NULL, n INT, UNIQUE (m, n))"}, "nullable",
		},
		{
			"procedures that end the transaction", schema.Refused,
			[]string{procedure("partial", "SAVEPOINT a; -- COMMIT;\nROLLBACK TO a; SELECT TRUNCATE(1.5, 0), 'commit'"), "CREATE EVENT purge_items ON SCHEDULE EVERY 1 YEAR DISABLE DO TRUNCATE item"},
			[]string{
				procedure("careful", "DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN ROLLBACK; SELECT 'failed'; END; START TRANSACTION; COMMIT"),
				procedure("careless", "DECLARE EXIT HANDLER FOR SQLEXCEPTION SELECT 'failed'; START TRANSACTION; COMMIT"),
				procedure("empty_items", "TRUNCATE item"),
			},
			"procedure careful, procedure careless, procedure empty_items",
		},
		{
			"handlers that swallow a refused transaction", schema.WrongData,
			[]string{procedure("tolerant", "DECLARE EXIT HANDLER FOR SQLEXCEPTION SELECT 'failed'; DELETE FROM item")}, nil, "procedure careless",
		},
		{
			"temporary tables", schema.Refused,
			[]string{procedure("tidy", "DROP TEMPORARY TABLE IF EXISTS scratch")}, []string{procedure("with_scratch", "CREATE TEMPORARY TABLE scratch (n INT)")}, "procedure with_scratch",
		},
		{"GET_LOCK", schema.Refused, []string{storedFunction("is_taken", "DO IS_FREE_LOCK('a')")}, []string{storedFunction("take", "DO GET_LOCK('a', 1)")}, "function take"},
		{"RELEASE_LOCK", schema.WrongData, nil, []string{procedure("guarded", "DO GET_LOCK('a', 1); DELETE FROM item; DO RELEASE_LOCK('a')")}, "procedure guarded"},
		{
			"OPTIMIZE TABLE", schema.Other,
			[]string{"CREATE EVENT statistics ON SCHEDULE EVERY 1 DAY DISABLE DO ANALYZE TABLE item"}, []string{"CREATE EVENT nightly ON SCHEDULE EVERY 1 YEAR DISABLE DO OPTIMIZE TABLE item"}, "event nightly",
		},
		{"dynamic SQL", schema.NotAnalyzed, nil, []string{procedure("built", "PREPARE s FROM @text; EXECUTE s")}, "procedure built"},
		{
			"write access to Concordat's tables", schema.WrongData,
			[]string{"CREATE USER $DB_clerk", "GRANT SELECT, INSERT ON $.marker TO $DB_clerk"}, []string{"GRANT DELETE ON $.marker TO $DB_clerk"}, "`$DB_clerk`@`%`",
		},
		{
			"owners of concordat_$DB", schema.Blocker,
			[]string{"CREATE USER $DB_owner", "GRANT ALL ON $DB.* TO $DB_owner"}, []string{"GRANT ALL ON `%$DB`.* TO $DB_owner"}, "`$DB_owner`@`%`",
		},
		{"other tables in concordat_$DB", schema.Blocker, nil, []string{"CREATE TABLE concordat_$DB.orders (n INT)"}, "orders"},
	}

	if myServer.IsMySQL() {
		return append(hazards, hazard{
			"user variables", schema.WrongData,
			[]string{procedure("read_tenant", "SELECT @tenant; SET @@sql_safe_updates = 0")}, []string{procedure("log_in", "SET @tenant = 1")}, "procedure log_in",
		})
	}
	return append(hazards,
		hazard{
			"tables versioned by transaction id", schema.Other,
			[]string{"CREATE TABLE by_time (id INT PRIMARY KEY) WITH SYSTEM VERSIONING"},
			[]string{"CREATE TABLE `by-ïd` (a BIGINT UNSIGNED AS ROW START, b BIGINT UNSIGNED AS ROW END, n INT PRIMARY KEY, PERIOD FOR SYSTEM_TIME (a, b)) WITH SYSTEM VERSIONING"}, "by-ïd",
		},
		hazard{"temporary tables in functions and triggers", schema.Other, nil, []string{storedFunction("hidden", "CREATE TEMPORARY TABLE scratch (n INT)")}, "function hidden"},
		hazard{
			"LOCK IN SHARE MODE", schema.WrongData,
			[]string{procedure("exclusive", "SELECT n FROM item FOR UPDATE")}, []string{procedure("shared", "SELECT n FROM item LOCK IN SHARE MODE")}, "procedure shared",
		})
}

// What only looks like the start of a comment or string must not hide the code after it.
func TestQuotesAndCommentsHideNoCodeOfPostgreSQL(t *testing.T) {
	d := newPostgres(t)
	for i, before := range []string{
		`UPDATE item SET "user's" = 1;`, `UPDATE item SET "a--b" = 1;`, `/* a /* b */ don't */`,
		`PERFORM $q$image/*$q$;`, `PERFORM $q1$don't$q1$;`, `PERFORM E'it\'s', 'image/*';`, `PERFORM 'C:\', a$b$c;`,
	} {
		d.do(d.root, function(fmt.Sprint("hidden", i), before+" PERFORM pg_advisory_lock(1); /* done */ PERFORM 'a'"))
	}
	d.do(d.root,
		function("mentions", `/* a /* b */ pg_advisory_lock(1) */ PERFORM E'\' pg_advisory_lock(1)'`),
		function("quoted", `NOTIFY "order-events"; LOCK item, log IN SHARE MODE; PERFORM "set_config"('app.tenant', 'a', true)`),
		function("accented", "NOTIFY commandé"),
		"CREATE EXTENSION tcn", "CREATE TRIGGER tell AFTER INSERT ON item FOR EACH ROW EXECUTE FUNCTION triggered_change_notification()")

	findings := d.checkAs(d.name)
	d.wantFinding(findings, "session-level advisory locks", schema.WrongData, "function public.hidden0(), function public.hidden1(), function public.hidden2(), "+
		"function public.hidden3(), function public.hidden4(), function public.hidden5(), function public.hidden6()")
	d.wantFinding(findings, "NOTIFY and LISTEN", schema.Refused, "function public.accented(), function public.quoted(), trigger tell on table public.item")
	d.wantFinding(findings, "LOCK TABLE", schema.WrongData, "function public.quoted()")
	d.wantFinding(findings, "setting app.tenant", schema.Refused, "function public.quoted()")
}

func TestRareFormsOfPostgreSQL(t *testing.T) {
	d := newPostgres(t)
	d.do(d.root,
		"CREATE FUNCTION scratch() RETURNS void LANGUAGE sql AS 'SELECT 1 AS n INTO TEMP scratch'",
		"CREATE FUNCTION measure() RETURNS void LANGUAGE plpgsql AS 'DECLARE temp int; BEGIN SELECT 1 INTO temp FROM pg_class; END'",
		function("export", "COPY (SELECT 1) TO PROGRAM 'true'"),
		function("save", "COPY (SELECT 1) TO '/dev/null'"),
		function("load", "COPY item FROM '/dev/null'"),
		function("emit", "PERFORM pg_logical_emit_message(false, 'outbox', 'a')"),
		function("emit_at_commit", "PERFORM pg_logical_emit_message(true, 'outbox', 'a')"),
		function("quoted", `SET LOCAL "app"."quoted" = 1`),
		function("forget", "RESET ALL"),
		"CREATE TABLE checked (n text CONSTRAINT remember CHECK (set_config('app.checked', n, true) <> ''))")

	findings := d.checkAs(d.name)
	d.wantFinding(findings, "temporary tables", schema.Refused, "function public.scratch()")
	d.wantFinding(findings, "nontransactional output", schema.WrongData, "function public.emit(), function public.export(), function public.save()")
	d.wantFinding(findings, "setting app.quoted", schema.Refused, "function public.quoted()")
	d.wantFinding(findings, "setting app.checked", schema.Refused, "constraint remember on table public.checked")
	d.wantFinding(findings, "computed settings", schema.WrongData, "function public.forget()")
}

func TestFindingNamesTheTablesThatReachIt(t *testing.T) {
	d := newPostgres(t)
	d.do(d.root, "CREATE TABLE job (n int)", "CREATE TABLE other (n int)",
		function("wake", "NOTIFY jobs"), function("add_job", "PERFORM wake(); PERFORM add_job()"),
		triggerFunction("enqueue", "PERFORM public.add_job()"), onInsert("enqueue"),
		triggerFunction("announce", "NOTIFY jobs"), "CREATE TRIGGER announce AFTER INSERT ON job EXECUTE FUNCTION announce()",
		triggerFunction("stamp", "NULL"), "CREATE TRIGGER stamp AFTER INSERT ON other EXECUTE FUNCTION stamp()")

	f := d.wantFinding(d.checkAs(d.name), "NOTIFY and LISTEN", schema.Refused, "function public.announce(), function public.wake()")
	d.mentions(f, "wake(), run by writes to public.item, public.job: ")

	d.do(d.root, "ALTER TABLE job DISABLE TRIGGER announce")
	f = d.wantFinding(d.checkAs(d.name), "NOTIFY and LISTEN", schema.Refused, "function public.wake()")
	d.mentions(f, "run by writes to public.item: ")
}

func TestRareFormsOfMySQL(t *testing.T) {
	d := newMySQL(t)
	d.do(d.root, "CREATE DATABASE $DB_logs", "CREATE TABLE $DB_logs.`audit-log` (n int) ENGINE=MyISAM", "CREATE TABLE $DB_logs.ansi (n int) ENGINE=MyISAM",
		procedure("dashed", "INSERT INTO $DB_logs.`audit-log` VALUES (1)"),
		procedure("statistics", "ANALYZE TABLE item"),
		procedure("unlogged", "SET sql_log_bin = 0"),
		"SET sql_mode = 'ANSI_QUOTES'", procedure("quoted", `INSERT INTO "$DB_logs"."ansi" VALUES (1)`), "SET sql_mode = DEFAULT")

	findings := d.checkAs("root")
	d.wantFinding(findings, "nontransactional tables of other databases", schema.WrongData, "$DB_logs.ansi (MyISAM), $DB_logs.audit-log (MyISAM)")
	d.wantFinding(findings, "procedures that end the transaction", schema.Refused, "procedure statistics, procedure unlogged")
}

func TestQuotesAndCommentsHideNoCodeOfMySQL(t *testing.T) {
	d := newMySQL(t)
	for i, before := range []string{"DO 'image/*';\n", `DO "image/*";`, "DO 'order #1';", "/**/", "\n--\n"} {
		d.do(d.root, procedure(fmt.Sprint("hidden", i), before+" DO RELEASE_LOCK('a'); /* done */\nDO 1"))
	}
	d.do(d.root, procedure("mentions", "SELECT release_lock_at FROM item; # don't RELEASE_LOCK('a')\n/* RELEASE_LOCK('a') */ DO 1"))

	d.wantFinding(d.checkAs("root"), "RELEASE_LOCK", schema.WrongData, "procedure hidden0, procedure hidden1, procedure hidden2, procedure hidden3, procedure hidden4")
}

func TestHazardsOfMySQL(t *testing.T) {
	useOwnServer(t, "--log-bin", "--sync-binlog=1", "--performance-schema=off")
	d := newMySQL(t)
	a := d.setUpAndServe()
	findings := d.tryHazards("root", mysqlHazards())

	// The agent sees the tables, but not the code.
	for _, subject := range []string{"nontransactional tables", "FULLTEXT indexes", "tables without a primary key"} {
		d.mentions(d.finding(a, subject), "ADVICE "+d.find(findings, subject).Message())
	}
	d.mentions(d.finding(a, "nontransactional tables"), "survives the rollback")
	d.mentions(d.finding(a, "missing privileges"), "UNKNOWN", "routines", "triggers", "concordat database check")
	d.findsNothing(a, "temporary tables")
}

// These servers leave out what an account may not see, so an empty result proves nothing.
func TestHiddenObjectsDoNotPass(t *testing.T) {
	useOwnServer(t, "--log-bin")
	d := newMySQL(t)
	d.do(d.root,
		"CREATE TABLE audit (n INT) ENGINE=MyISAM", procedure("with_scratch", "CREATE TEMPORARY TABLE scratch (n INT)"),
		"CREATE DATABASE $DB_logs", "CREATE TABLE $DB_logs.used (n INT) ENGINE=MyISAM",
		"CREATE TRIGGER to_used AFTER UPDATE ON item FOR EACH ROW INSERT INTO $DB_logs.used VALUES (NEW.n)",
		"CREATE USER $DB_guest IDENTIFIED BY '"+myServer.Password()+"'", "GRANT SELECT ON $DB.item TO $DB_guest")

	guest := d.checkAs(d.name + "_guest")
	d.mentions(d.find(guest, "missing privileges").Objects, "tables", "routines", "triggers", "views", "events",
		"the filters of the binary log", "the readers of the binary log", "the privileges of other accounts")
	for _, subject := range []string{"nontransactional tables", "temporary tables", "filters of the binary log", "readers of the binary log", "owners of concordat_$DB"} {
		d.wantFinding(guest, subject, "", "")
	}
	wantPages(t, guest)

	app := d.checkAs(d.name)
	d.wantFinding(app, "nontransactional tables", schema.WrongData, "audit (MyISAM)")
	d.mentions(d.find(app, "missing privileges").Objects, "the tables of $DB_logs")

	d.do(d.root, "GRANT EXECUTE ON $DB.* TO $DB_guest")
	d.mentions(d.find(d.checkAs(d.name+"_guest"), "missing privileges").Objects, "the source of procedures")

	// The grants that the manual lists are enough.
	page, err := os.ReadFile("../../docs/" + schema.CheckPage)
	must(d, err)
	grants := regexp.MustCompile(`(?m)^GRANT .* TO checker;`).FindAllString(string(page), -1)
	for _, grant := range grants {
		d.do(d.root, strings.NewReplacer("checker;", "$DB_guest", "bank", "$DB").Replace(grant))
	}
	guest = d.checkAs(d.name + "_guest")
	d.wantFinding(guest, "missing privileges", "", "")
	d.wantFinding(guest, "temporary tables", schema.Refused, "procedure with_scratch")
	d.wantFinding(guest, "nontransactional tables of other databases", schema.WrongData, "$DB_logs.used (MyISAM)")
}

func TestCheckChangesNothing(t *testing.T) {
	onBoth(t, func(d *database) {
		before := d.text(d.root, d.catalog())
		admin := d.admin()
		defer admin.Close()

		if unchecked := admin.Check(d.Context()).Findings.In(schema.NotRun, schema.NotReadable); len(unchecked) > 0 {
			d.Errorf("an administrator could not check: %v", unchecked)
		}
		d.want(d.root, d.catalog(), before)
	})
}

func TestCheckDoesNotWaitForLocks(t *testing.T) {
	d := newPostgres(t)
	d.do(d.app, "CREATE UNLOGGED TABLE cache (n int)", "CREATE VIEW visible AS SELECT current_setting('app.admin')", "BEGIN", "LOCK TABLE visible, cache")

	findings := d.checkAs(d.name)
	d.wantFinding(findings, "settings", schema.NotRun, "")
	d.wantFinding(findings, "unlogged tables", schema.WrongData, "public.cache")
}

func TestCheckThatRunsOutOfTimeDoesNotPass(t *testing.T) {
	onBoth(t, func(d *database) {
		for _, f := range d.checkWithin(d.adminUser, 0) {
			if f.Category != schema.NotRun {
				d.Errorf("got %v", f)
			}
		}
	})
}

// Setup must not accept a database in which it could not look for Citus.
func TestSetupNeedsItsRequiredChecks(t *testing.T) {
	d := newPostgres(t)
	d.do(d.root, "BEGIN; LOCK pg_extension")
	d.mentions(d.plan().Err(), "a check that setup requires could not run")
	d.do(d.root, "ROLLBACK")
	must(d, d.plan().Err())
}

func TestServerSettingsOfPostgreSQL(t *testing.T) {
	newPostgres(t) // skips with -mysql
	own, err := dbserver.StartPostgres(map[string]string{"max_prepared_transactions": "0", "wal_level": "logical", "shared_preload_libraries": "pg_stat_statements"})
	must(t, err)
	shared := pgServer
	pgServer = own
	t.Cleanup(func() {
		pgServer = shared
		_ = own.Close()
	})

	d := newPostgres(t)
	d.do(d.root, "SELECT pg_create_logical_replication_slot('ordinary', 'pgoutput')", "SELECT pg_create_logical_replication_slot('early', 'pgoutput', false, true)")
	findings := d.checkAs(d.name)
	d.wantFinding(findings, "max_prepared_transactions", schema.Blocker, "")
	d.wantFinding(findings, "replication slots with two_phase", schema.WrongData, "early")
	wantPages(t, findings)

	if d.text(d.root, "SELECT current_setting('server_version_num')::int < 170000") == "true" {
		d.wantFinding(findings, "pg_stat_statements", schema.Other, "")
		d.do(d.root, "ALTER DATABASE $DB SET pg_stat_statements.track_utility = off")
	}
	d.wantFinding(d.checkAs(d.name), "pg_stat_statements", schema.Passed, "")
}

func TestGrantsOnConcordatsTables(t *testing.T) {
	const subject = "write access to Concordat's tables"
	d := newPostgres(t)
	d.do(d.root, "CREATE ROLE $DB_clerk LOGIN", "CREATE ROLE $DB_writer LOGIN IN ROLE pg_write_all_data")
	d.wantFinding(d.checkAs(d.name), subject, schema.WrongData, "$DB_writer")
	d.do(d.root, "DROP ROLE $DB_writer")

	must(d, d.setup())
	d.do(d.root, "GRANT SELECT ON ALL TABLES IN SCHEMA concordat TO $DB_clerk")
	d.wantFinding(d.checkAs(d.name), subject, schema.Passed, "")

	for _, grant := range []string{
		"DELETE ON concordat.marker", "UPDATE (scope) ON concordat.setting", "SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA concordat", "UPDATE ON concordat.closed_instance",
	} {
		d.do(d.root, "GRANT "+grant+" TO $DB")
		d.wantFinding(d.checkAs(d.name), subject, schema.WrongData, "$DB")
		d.do(d.root, "REVOKE "+grant+" FROM $DB")
	}

	d.do(d.root, "ALTER DEFAULT PRIVILEGES FOR ROLE concordat_owner GRANT DELETE ON TABLES TO PUBLIC")
	d.wantFinding(d.checkAs(d.name), subject, schema.WrongData, "PUBLIC")
}

func TestFailedSetupNamesEventTriggers(t *testing.T) {
	for cause, body := range map[string]string{
		`relation "ddl_log" does not exist`: "INSERT INTO ddl_log VALUES (tg_tag)",
		"row-level security was enabled": "EXECUTE (SELECT coalesce(string_agg('ALTER TABLE ' || object_identity || ' ENABLE ROW LEVEL SECURITY', ';'), '')" +
			" FROM pg_event_trigger_ddl_commands() WHERE command_tag = 'CREATE TABLE' AND object_type = 'table')",
	} {
		d := newPostgres(t)
		d.do(d.root, "CREATE TABLE ddl_log (tag text)", "CREATE FUNCTION on_ddl() RETURNS event_trigger SECURITY DEFINER LANGUAGE plpgsql AS $$ BEGIN "+body+"; END $$",
			"CREATE EVENT TRIGGER watcher ON ddl_command_end EXECUTE FUNCTION on_ddl()")
		d.mentions(d.setup(), cause, "event triggers: watcher", "ALTER EVENT TRIGGER name DISABLE")

		d.do(d.root, "ALTER EVENT TRIGGER watcher DISABLE")
		d.commit(d.setUpAndServe(), d.prepare())
	}
}

// Row-level security would hide markers from the agent, and settings from the applications.
func TestRowSecurityOnConcordatsTablesIsRefused(t *testing.T) {
	d := newPostgres(t)
	d.do(d.app, "ALTER TABLE item ENABLE ROW LEVEL SECURITY")
	must(d, d.setup())
	d.wantFinding(d.checkAs(d.name), "schema concordat", "", "")

	d.do(d.root, "ALTER TABLE concordat.marker ENABLE ROW LEVEL SECURITY")
	d.openFails("concordat.marker", "DISABLE ROW LEVEL SECURITY")
	d.mentions(d.wantFinding(d.checkAs(d.name), "schema concordat", schema.Blocker, ""), "concordat.marker")

	d.do(d.root, "ALTER TABLE concordat.marker DISABLE ROW LEVEL SECURITY")
	d.commit(d.serve(), d.prepare())
}

func TestOtherAccountCannotListBranches(t *testing.T) {
	if !myServer.IsMySQL() {
		t.Skip("on MariaDB, every user is trusted")
	}
	d := newMySQL(t)
	a := d.setUpAndServe()
	branch := d.prepare()

	d.do(d.root, "CREATE USER $DB_stranger IDENTIFIED BY '"+myServer.Password()+"'", "GRANT SELECT ON $DB.* TO $DB_stranger")
	stranger := d.connect(d.expand("$DB_stranger"))
	d.mentions(d.try(stranger, "XA RECOVER"), "XAER_RMERR")
	d.mentions(d.try(stranger, "SELECT branch FROM $.marker"), "denied")
	d.mentions(d.try(stranger, "SELECT 1 FROM performance_schema.events_transactions_current"), "denied")

	d.commit(a, branch)
}

func TestSetupListsTheReadersOfMarkers(t *testing.T) {
	if !myServer.IsMySQL() {
		t.Skip("on MariaDB, every user is trusted")
	}
	d := newMySQL(t)
	must(d, d.setup())
	d.do(d.root, "CREATE USER $DB_global, $DB_member, $DB_column, $DB_stranger", "CREATE ROLE $DB_readers",
		"GRANT SELECT ON *.* TO $DB_global", "GRANT SELECT ON `concordat%`.* TO $DB_readers", "GRANT $DB_readers TO $DB_member",
		"GRANT SELECT (branch) ON $.marker TO $DB_column", "GRANT SELECT ON $DB.* TO $DB_stranger")
	defer d.do(d.root, "DROP USER $DB_global, $DB_member, $DB_column, $DB_readers")

	warnings := fmt.Sprint(d.plan().Warnings)
	d.mentions(warnings, "must be trusted", " $DB@127.0.0.1", "$DB_agent@%", "$DB_global@%", "$DB_member@%", "$DB_column@%")
	if strings.Contains(warnings, d.expand("$DB_stranger")) {
		d.Errorf("an account that cannot read the markers is listed: %s", warnings)
	}

	d.do(d.root, "SET GLOBAL mandatory_roles = '$DB_readers'")
	defer d.do(d.root, "SET GLOBAL mandatory_roles = ''")
	d.mentions(d.plan().Warnings, "$DB_stranger@%")
}
