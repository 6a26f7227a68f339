package postgres

import (
	"encoding/hex"
	"strings"
	"testing"
)

// A rollback leaves no trace of these effects, so the routine must find their possibility in the catalog.
func TestUndoneReadsMayHaveHadSideEffects(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	admin := connect(t, server.AdminDSN(b.name))

	ask := func(reads string) error {
		_, err := admin.Exec(t.Context(), "SELECT concordat.shared_reads_have_written(1, $1)", hex.EncodeToString([]byte(reads)))
		return err
	}
	function := func(name, body string) string {
		return "CREATE FUNCTION " + name + "() RETURNS int LANGUAGE plpgsql AS $f$ BEGIN " + body + "; RETURN 1; END $f$;"
	}
	const view = "CREATE VIEW v AS SELECT f()"
	const secured = "CREATE TABLE t (n int); ALTER TABLE t ENABLE ROW LEVEL SECURITY;"
	setter := function("f", "SET LOCAL app.tenant = 1")
	compare := "CREATE FUNCTION same(int, text) RETURNS boolean LANGUAGE sql AS 'SELECT f() = 1';"

	// Each value is what the error must name, or empty for a look-alike that is harmless.
	for definition, source := range map[string]string{
		"CREATE VIEW v AS SELECT set_config('app.tenant', '1', true)":         "view public.v",
		"CREATE VIEW v AS SELECT pg_notify('a', 'b')::text":                   "view public.v",
		"CREATE VIEW v AS SELECT pg_logical_emit_message(true, 'a', 'b')":     "view public.v",
		"CREATE VIEW v AS SELECT pg_try_advisory_xact_lock_shared(1)":         "view public.v",
		secured + "CREATE POLICY p ON t USING (pg_try_advisory_xact_lock(n))": "policy p",

		setter + view: "public.f()",
		setter + secured + "CREATE POLICY p ON t FOR SELECT USING (f() = 1)":                     "public.f()",
		setter + compare + "CREATE OPERATOR = (LEFTARG = int, RIGHTARG = text, FUNCTION = same)": "public.f()",
		function("f", "IF true THEN -- a comment\n RESET ALL; END IF") + view:                    "public.f()",
		function("f", "/* it's */ NOTIFY a") + view:                                              "public.f()",
		function("f", "LOCK pg_class") + view:                                                    "public.f()",
		function("f", "EXECUTE 'SE' || 'T app.tenant = 1'") + view:                               "public.f()",
		function(`"In Ner"`, "PERFORM pg_catalog.SET_CONFIG ('a.b', '1', false)") + function("middle", `PERFORM public."In Ner"()`) + function("f", "PERFORM MIDDLE()") + view: `"In Ner"()`,
		"CREATE FUNCTION f() RETURNS text RETURN set_config('a.b', '1', true);" + view:                                                                                         "public.f()",
		"CREATE PROCEDURE p() LANGUAGE sql AS 'SET LOCAL a.b = 1';" + function("f", "CALL p()") + view:                                                                         "public.p()",
		setter + "CREATE VIEW hidden AS SELECT f(); CREATE VIEW v AS TABLE hidden":                                                                                             "public.f()",
		setter + "CREATE VIEW hidden AS SELECT f();" + function("g", "PERFORM FROM Hidden") + "CREATE VIEW v AS SELECT g()":                                                    "public.f()",
		"CREATE TABLE u (n int); ALTER TABLE u ENABLE ROW LEVEL SECURITY; CREATE POLICY p ON u USING (pg_try_advisory_xact_lock(n)); CREATE VIEW v AS TABLE u":                 "policy p",

		setter + "CREATE VIEW unused AS SELECT f(); CREATE VIEW v AS SELECT 1":                             "",
		secured + "CREATE POLICY p ON t USING (n::text = current_setting('app.tenant'))":                   "",
		secured + function("f", "PERFORM current_setting('a.b')") + "CREATE POLICY p ON t USING (f() = 1)": "",
		setter + secured + "CREATE POLICY p ON t FOR INSERT WITH CHECK (f() = 1)":                          "",
		setter + "CREATE MATERIALIZED VIEW v AS SELECT f() WITH NO DATA":                                   "",
		setter + "CREATE VIEW v AS SELECT 'f()' AS set_config":                                             "",
		function("f", "UPDATE counts SET n = 1 /* execute; set */; PERFORM f() -- ; NOTIFY a\n") + view:    "",
		"CREATE EXTENSION pg_stat_statements; CREATE EXTENSION citext":                                     "",
	} {
		do(t, admin, "BEGIN", "SET LOCAL search_path = public", definition)
		err := ask("SELECT * FROM V JOIN t ON true")
		if source == "" && err != nil || source != "" && !(isCode(err, "YC005") && strings.Contains(err.Error(), source)) {
			t.Errorf("%s: got %v, want %q", definition, err, source)
		}
		do(t, admin, "ROLLBACK")
	}

	// No spelling hides a name, and a longer word is another name.
	for _, c := range []struct {
		view, reads string
		isFound     bool
	}{
		{`"Log In"`, `SELECT '"', 1 FROM public."Log In"`, true},
		{`"a""b"`, `SELECT '"' FROM "a""b"`, true},
		{`sign_in`, `SELECT 1/*"*/FROM(SIGN_IN CROSS JOIN x)`, true},
		{`sign_in`, `TABLE U&"sign\005fin"`, true},
		{`größe$1`, "SELECT 1\nTABLE größe$1", true},
		{strings.Repeat("v", 63), "TABLE " + strings.Repeat("v", 70), true},
		{`sign_in`, `SELECT sign_in_count FROM sign_ins`, false},
		{`sign_in`, `SELECT 1`, false},
	} {
		do(t, admin, "BEGIN", "CREATE VIEW public."+c.view+" AS SELECT pg_catalog.set_config('a.b', '1', true)")
		if err := ask(c.reads); isCode(err, "YC005") != c.isFound || !c.isFound && err != nil {
			t.Errorf("%s: %v", c.reads, err)
		}
		do(t, admin, "ROLLBACK")
	}

	// An older library does not say what it has read.
	do(t, admin, "BEGIN", "CREATE VIEW public.v AS SELECT pg_catalog.set_config('a.b', '1', true)")
	if _, err := admin.Exec(t.Context(), "SELECT concordat.shared_reads_have_written(1)"); !isCode(err, "YC005") {
		t.Errorf("without the text: %v", err)
	}
}

func TestReadsShareNoSavepointBesideADeclaredScope(t *testing.T) {
	t.Parallel()
	b, _ := openStore(t, Options{})
	a, _ := b.newApp(true)
	begin := func(sharesReads string) string {
		return "BEGIN; CALL concordat.remember_settings(" + sharesReads + "); " + sqlBegin(newRun(), false)
	}

	b.list("('app.tenant', NULL)")
	a.do(begin("true"), "ROLLBACK")

	b.list("('app.actor', 'session')")
	a.fails(begin("true"), "YC008", "settings to compare")
	a.do(begin("false"), "ROLLBACK", begin(""), "ROLLBACK")
}
