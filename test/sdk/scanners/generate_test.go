package scanners

import (
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
)

// keywords has every word that a scanner looks for. Each may also be a name, if only in quotes or after a dot.
var keywords = strings.Fields(`
	abort all alter as atomic authorization begin binary case catalog characteristics close commit constraints create
	current currval declare default deferrable delete diagnostics discard do drop else end error_count errors for found_rows from
	get get_lock global identity immediate in innodb_lock_wait_timeout insert into isolation join key last_insert_id lastval
	level listen local lock lock_timeout lock_wait_timeout loop master merge mode names next nextval no not notify nowait only
	option order password persist pg_catalog pg_notify prepare previous read release replace reset returning role rollback
	row_count savepoint schema select session set set_config setval share show start statement straight_join table then time
	to transaction unlisten update use using value values wait warning_count warnings when where with work xa xml zone`)

// A grammar lists the alternatives for each symbol, which a rule names as <symbol>. A space may become a comment. An
// alternative that is repeated is likelier. The texts are nearly all well formed, although a server would reject many of
// their names.
type grammar map[string][]string

var common = grammar{
	"text":    {"<statement>", "<statement>", "<statement>", "<statement>;", "<statement> ; <statement>", "<statement>;<statement>;<statement>;;"},
	"keyword": keywords,
	"name":    {"a", "b", "größe", "a$b", "<quoted>", "t.<keyword>", "t.<quoted>", "<unreserved>"},
	"unreserved": strings.Fields(`nowait wait share identity row_count last_insert_id currval nextval warning_count merge value next
		mode statement transaction session local global lock_wait_timeout notify reset begin atomic commit errors`),
	"value":   {"1", "-2.5", "1.", "NULL", "true", "<string>", "<string>"},
	"content": {"a", "", "it''s", "; COMMIT", " FOR UPDATE ", "-- ", "/*", "*/", "#", "$$", "?", `"`, "`", `\\`, "é", "a", "b", `\'`, `\`},
	"expression": {
		"<value>", "<value>", "<name>", "<name>", "<name>", "<call>", "<call>", "(<query>)", "(<expression>)", "<expression> + <expression>", "2*/* c */3",
		"CASE WHEN <name> THEN <expression> ELSE <name> END", "CASE <arm> <arm> <arm> END", "<name> IN (<list>)",
	},
	"arm":     {"WHEN (t.<keyword> = <value>) THEN <value>", "WHEN (t.id = 1) THEN <expression>"},
	"list":    {"<expression>", "<expression>, <expression>", "<value>, <value>, <value>, <list>", "t.a, t.<keyword>, t.b AS <keyword>, <list>"},
	"rows":    {"(<list>)", "(1, 'a'), (2, 'b'), (3, 'c'), <rows>", "(1, f('a')), (2, f('b')), <rows>", "(<call>), (<call>), (<call>)"},
	"where":   {"", "", "WHERE <name> = <expression>", "ORDER BY <name>, <name> LIMIT 1"},
	"source":  {"t", "t", "t, u", "t JOIN u USING (a)", "(<query>) AS v", "<name>"},
	"select":  {"SELECT <list>", "SELECT <list> FROM <source> <where>", "SELECT <expression> AS <name> FROM t", "SELECT * FROM <source> <where> <lock>"},
	"query":   {"<select>", "<select>", "<select>", "<select>", "(<select>) UNION (<select>)", "WITH w AS (<query>) <select>", "TABLE t"},
	"write":   {"INSERT INTO t (a) VALUES <rows>", "INSERT INTO t <query>", "UPDATE <source> SET <name> = <expression> <where>", "DELETE FROM t <where>"},
	"control": {"BEGIN", "START TRANSACTION <modes>", "COMMIT", "ROLLBACK WORK", "ROLLBACK AND CHAIN"},
	"modes":   {"READ ONLY", "READ WRITE", "ISOLATION LEVEL SERIALIZABLE", "ISOLATION LEVEL READ COMMITTED, READ ONLY"},
	"statement": {
		"<query>", "<query>", "<query>", "<query>", "<set>", "<set>", "<set>", "<write>", "<write>", "<other>", "<other>", "<rare>",
	},
	"rare": {
		"<control>", "WITH w AS (<query>) <write>", "SAVEPOINT <unreserved>", "RELEASE SAVEPOINT <quoted>", "ROLLBACK TO <unreserved>",
		"EXPLAIN <query>", "CALL p(<list>)", "TRUNCATE <name>", "CREATE TABLE <name> (a int)",
	},
}

// grammars has each database's additions to the common one.
var grammars = map[string]grammar{
	postgres: {
		"comment":  {"/* ; COMMIT */", "/* ' /* */ FOR UPDATE */", "-- ' ; COMMIT\n", "--\r", "/**/", "/*! */"},
		"quoted":   {`"<keyword>"`, `"A""b"`, `"a;b'"`},
		"string":   {"'<content>'", "'<content><content>'", `E'a\'<content>b'`, "$é$<content>$é$", "$q$'<content>$q$", "$1", "'a'::text"},
		"lock":     {"FOR <strength>", "FOR <strength> NOWAIT", "FOR <strength> OF t, u NOWAIT", "FOR <strength> SKIP LOCKED"},
		"strength": {"UPDATE", "SHARE", "NO KEY UPDATE", "KEY SHARE"},
		"select":   {"SELECT <list> INTO TEMP u FROM t", "SELECT key share, 1 AS <keyword> FROM t"},
		"call":     {"<function>(<list>)", "pg_catalog.<function>(1)", `"<function>" (1)`, "app.count()", "count(*)", "lower(<expression>)", "<set_config>", "<set_config>"},
		"function": strings.Fields(`f nextval setval currval lastval last_insert_id row_count get_lock delete merge version abs abs pg_notify
			pg_advisory_lock pg_try_advisory_lock_shared pg_advisory_unlock pg_advisory_xact_lock`),
		"set_config":       {"set_config(<setting_argument>, <expression>, <is_local>)", `pg_catalog."set_config"('lock_timeout', <timeout>, <is_local>)`},
		"setting_argument": {"'app.a'", "'App.<keyword>'", "'role'::text", "$$app.b$$", "E'app.c'", `E'app.\x61'`, "'a' || 'b'", "name", "(ARRAY['a', 'b'])[1]"},
		"is_local":         {"true", "true", "FALSE", "'t'", "'off'::boolean", "is_local", "$2"},
		"timeout":          {"'0'", "'0 ms'", "'1s'", "'0.5s'"},
		"scope":            {"", "LOCAL", "SESSION"},
		"setting":          {"search_path", "role", `"App"."Tenant"`, "<keyword>.a", "app.<keyword>", "<keyword> . <keyword>.b", `"<keyword>.a"`, `U&"app.a"`, "app.größe"},
		"set": {
			"SET <scope> <setting> = <value>", "SET <scope> <setting> TO a, <keyword>", "SET <scope> <setting> FROM CURRENT", "RESET <setting>",
			"SET <scope> <phrase>", "SET <scope> <phrase>", "SET <scope> lock_timeout <new_timeout>", "RESET <reset>",
			"SET CONSTRAINTS <constraints> IMMEDIATE", "SET CONSTRAINTS <constraints> DEFERRED",
		},
		"phrase": {
			"TIME ZONE 'UTC'", "TIME ZONE LOCAL", "SCHEMA 'a'", "NAMES 'UTF8'", "ROLE <unreserved>", "SESSION AUTHORIZATION DEFAULT", "XML OPTION DOCUMENT",
			"TRANSACTION <modes>", "TRANSACTION SNAPSHOT '1'", "SESSION CHARACTERISTICS AS TRANSACTION <modes>",
		},
		"new_timeout": {"= 0", "TO 0.0", "= 10", "TO DEFAULT", "FROM CURRENT", "= <timeout>"},
		"reset":       {"ALL", "ROLE", "TIME ZONE", "SESSION AUTHORIZATION", "TRANSACTION ISOLATION LEVEL", "lock_timeout"},
		"constraints": {"ALL", "immediate", `"all"`, "s.a, s.b, s.<keyword>, c"},
		"control":     {"END", "ABORT", "BEGIN NOT DEFERRABLE", "PREPARE TRANSACTION 'a'", "COMMIT PREPARED 'a'", "DISCARD ALL", "CLOSE ALL", "NOTIFY a", "UNLISTEN *"},
		"write":       {"MERGE INTO t USING u ON true WHEN MATCHED THEN UPDATE SET a = 1", "INSERT INTO t VALUES (1) ON CONFLICT (a) DO UPDATE SET a = 2"},
		"other": {
			"DO $a$ <block> $a$", "DO $a$ <block> $a$", "DO LANGUAGE plpgsql $a$<block>$a$", `DO 'BEGIN PERFORM set_config(''app.a'', ''1'', true); END'`,
			`DO E'BEGIN\nSET LOCAL <keyword>.a = \'1\';\nEND'`, "WITH w AS (<write> RETURNING a) <select>", "VALUES <rows>", "SHOW <setting>",
			"LOCK TABLE <name> IN SHARE MODE NOWAIT", "LOCK t NOWAIT", "DECLARE c CURSOR FOR <query>", "PREPARE <unreserved> AS <query>", "CLOSE c", "DISCARD TEMP",
			"COPY (<query>) TO STDOUT", "CREATE FUNCTION f() RETURNS int BEGIN ATOMIC <select>; <select>; END",
		},
		"block": {"BEGIN <step>; END", "DECLARE a int; <unreserved> int; BEGIN <step>; <step>; <step>; END"},
		"step": {
			"<set>", "<set>", "<write>", "PERFORM <call>", "PERFORM FROM t <lock>", "<unreserved> := <expression>", "IF <name> THEN <step>; ELSE <step>; END IF",
			"LOOP <step>; END LOOP", "LISTEN a", "EXECUTE 'SET a.b = 1'", "DO $b$ BEGIN <set>; END $b$",
		},
	},
	mysql: {
		"comment":    {"/* ; COMMIT */", "/* ' /* */", "-- ' ; COMMIT\n", "# \" FOR UPDATE\n", "/**/", "/*!*/", "/*M!100000 */"},
		"quoted":     {"`<keyword>`", "`A``b`", "`a;b'`"},
		"string":     {"'<content>'", "'<content><content>'", `"a<keyword>"`, `"a\"b"`, "?", "_utf8mb4'a'", "x'00'"},
		"lock":       {"<strength>", "<strength> NOWAIT", "<strength> WAIT 2", "<strength> WAIT 0.5", "<strength> SKIP LOCKED", "FOR SHARE OF t NOWAIT", "/*!50000 <strength> */", "/*! FOR */ UPDATE"},
		"strength":   {"FOR UPDATE", "FOR SHARE", "LOCK IN SHARE MODE"},
		"select":     {"SELECT <list> INTO @<keyword> FROM t <lock>", "SELECT a FROM t INTO OUTFILE 'a'"},
		"call":       {"<function>(<list>)", "<function>()", "`<function>` (1)", "app.now()", "count(*)", "NEXT VALUE FOR s", "PREVIOUS VALUE FOR s"},
		"function":   strings.Fields("f f now version last_insert_id row_count found_rows nextval lastval setval insert replace get_lock release_lock pg_notify set_config"),
		"expression": {"<variable>", "<variable>", "@<keyword> := <expression>", "1--1"},
		"variable":   {"@<keyword>", "@<quoted>", "@a.b", "@@<system>", "@@session.<system>", "@@LOCAL.<system>", "@@global.<system>"},
		"system":     strings.Fields("time_zone identity `identity` last_insert_id warning_count error_count lock_wait_timeout innodb_lock_wait_timeout `lock_wait_timeout`"),
		"target":     {"<variable>", "<system>", "SESSION <system>", "LOCAL <system>", "GLOBAL <system>", "PERSIST <system>"},
		"assignment": {"<target> = <expression>", "<target> := DEFAULT", "<target> = DEFAULT", "<target> = @@GLOBAL.<system>", "<target> = (<query>)"},
		"set": {
			"SET <assignment>", "SET <assignment>", "SET <assignment>, <assignment>", "/*!40101 SET NAMES utf8 */", "SET ROLE ALL", "SET TRANSACTION <modes>",
			"SET SESSION TRANSACTION <modes>", "SET STATEMENT <system> = 1 FOR <select>", "SET STATEMENT <system> = DEFAULT FOR <write>", "USE <unreserved>",
		},
		"control": {"XA END 'a'", "LOCK TABLES t WRITE", "LOCK INSTANCE FOR BACKUP"},
		"write":   {"REPLACE INTO t SET a = 1, <name> := 2", "INSERT INTO t VALUES (1) ON DUPLICATE KEY UPDATE <name> = <expression>", "DELETE t FROM <source> <where>"},
		"other": {
			"DO <expression>", "SHOW WARNINGS", "SHOW COUNT(*) ERRORS", "SHOW COLUMNS FROM <name>", "GET DIAGNOSTICS @n = ROW_COUNT", "VALUES ROW(<list>)",
			"BEGIN NOT ATOMIC <select>; <set>; END", "PREPARE <unreserved> FROM 'SELECT 1'", "EXECUTE q", "RESET QUERY CACHE", "UNLOCK TABLES",
			"ALTER TABLE t NOWAIT ADD a int", "DROP TABLE t WAIT 1", "LOAD DATA LOCAL INFILE 'a' INTO TABLE t", "WITH w AS (VALUES ROW(1)) DELETE FROM t",
		},
	},
}

var modes = map[string][]string{postgres: {"on", "off"}, mysql: {"", "ANSI_QUOTES", "NO_BACKSLASH_ESCAPES"}}

// keywordsAsNames returns every form of SET, and the other places for a name, with every keyword.
func keywordsAsNames() (texts []text) {
	forms := map[string][]string{
		postgres: {"RESET <>.a", "RESET a.<>", "SHOW <>.a", "SELECT t.<> FROM t", "SELECT 1 AS <>", `SELECT "<>"(1)`, "SELECT set_config('<>.a', '1', true)"},
		mysql:    {"SET @<> = 1", "SET @a = 1, @<> := 2", "SET @a = @<>", "SET @a = @@<>", "SELECT @<>", "SELECT t.<> FROM t", "SELECT `<>`(1)", "UPDATE t SET t.<> = 1"},
	}
	for _, scope := range []string{"SET ", "SET LOCAL ", "SET SESSION "} {
		for _, rest := range []string{"<>.a = 1", "a.<> TO 1", "<>.<> FROM CURRENT", `"<>".a = 1`, "search_path = <>"} {
			forms[postgres] = append(forms[postgres], scope+rest, "DO $$ BEGIN "+scope+rest+"; END $$")
		}
		forms[mysql] = append(forms[mysql], scope+"`<>` = 1")
	}

	for database, list := range forms {
		for _, form := range list {
			for _, keyword := range keywords {
				texts = append(texts, text{database, unknownMode, strings.ReplaceAll(form, "<>", keyword)})
			}
		}
	}
	return texts
}

// generate returns random texts of both grammars.
func generate(random *rand.Rand, count int) (texts []text) {
	for len(texts) < count {
		g := generator{random: random, database: pick(random, []string{postgres, mysql})}
		sql := g.expand("<text>")
		if g.symbols > maxSymbols {
			continue
		}

		mode := unknownMode
		if strings.Contains(sql, `\`) && random.IntN(2) == 0 {
			mode = pick(random, modes[g.database])
		}
		texts = append(texts, text{g.database, mode, pick(random, []string{sql, sql, strings.ToLower(sql)})})
	}
	return texts
}

// maxSymbols keeps a text short, so that one finding does not hide another.
const maxSymbols = 60

type generator struct {
	random   *rand.Rand
	database string
	symbols  int // how many it has expanded
}

var symbolOrSpace = regexp.MustCompile(`<\w+>| `)

func (g *generator) expand(rule string) string {
	return symbolOrSpace.ReplaceAllStringFunc(rule, func(match string) string {
		own := grammars[g.database]
		if match == " " {
			if g.random.IntN(30) > 0 {
				return " "
			}
			return pick(g.random, append([]string{"\n", "\t", "\r\n", "\f"}, own["comment"]...))
		}

		if g.symbols++; g.symbols > maxSymbols {
			return ""
		}
		symbol := strings.Trim(match, "<>")
		return g.expand(pick(g.random, slices.Concat(common[symbol], own[symbol])))
	})
}

func pick(random *rand.Rand, choices []string) string { return choices[random.IntN(len(choices))] }
