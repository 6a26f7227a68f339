package databases

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/mysql"
	pgagent "github.com/concordat-tx/concordat/participant/postgres"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/branchtest"
)

// server is one of the databases with its participant, without a cluster.
type server struct {
	resource.Manager
	*directDB
}

func newServers(t testing.TB) map[string]server {
	pgv, mv := newDirectDB(t, pg, 1), newDirectDB(t, maria, 1)
	store, err := pgagent.Open(within(t), pgagent.Options{Name: "p", DSN: pgv.dsn, Work: pgagent.Statements})
	must(t, err)
	t.Cleanup(func() { _ = store.Close() })
	manager, err := mysql.Open(within(t), mysql.Options{Name: "p", DSN: mv.dsn, Work: mysql.Statements})
	must(t, err)
	t.Cleanup(func() { _ = manager.Close() }) // it only closes connections
	branchtest.Bind(t, store)
	branchtest.Bind(t, manager)
	return map[string]server{pg: {store, pgv}, maria: {manager, mv}}
}

// Every value in a result can be passed back unchanged as an argument.
func TestValuesReturnAsArguments(t *testing.T) {
	servers := newServers(t)
	for kind, values := range map[string]map[string][]string{
		pg: {
			"BYTEA": {`'\x00ff5c27'`, "''"}, "BIGINT": {"-9223372036854775808"}, "NUMERIC(60,30)": {"123456789012345678901234567890.000000000000000000000000000001"},
			"DOUBLE PRECISION": {"0.1", "1.7976931348623157e308"}, "REAL": {"16777216"}, "BOOLEAN": {"true"}, "TEXT": {`E'é😀\\\\ \'\n'`, "'null'"}, "BIT(3)": {"B'101'"},
			"JSONB": {`'{"a": [1, null]}'`}, "INT[]": {"'{1,NULL,3}'"}, "TIMESTAMPTZ": {"'2026-12-31 23:59:59.999999+02'"}, "INTERVAL": {"'1 mon 2 days'"}, "UUID": {"gen_random_uuid()"},
		},
		maria: {
			"VARBINARY(20)": {"X'00ff5c27'", "''"}, "BINARY(4)": {"'ab'"}, "BLOB": {"X'ff'"}, "BIT(1)": {"1"}, "BIT(64)": {"18446744073709551615"}, "BIGINT": {"-9223372036854775808"},
			"BIGINT UNSIGNED": {"18446744073709551615", "9223372036854775808"}, "DECIMAL(60,30)": {"123456789012345678901234567890.000000000000000000000000000001"},
			"DOUBLE": {"0.1", "1.7976931348623157e308"}, "BOOLEAN": {"true"}, "TEXT": {`'é😀\\ \'\n'`, `'a\0b'`}, "VARCHAR(9) CHARACTER SET latin1": {"'äö€'"},
			"JSON": {`'{"a": [1, null]}'`}, "DATETIME(6)": {"'2026-12-31 23:59:59.999999'"}, "TIMESTAMP(6)": {"'2026-12-31 23:59:59.999999'"}, "TIME": {"'-838:59:59'"}, "YEAR": {"2026"},
			"ENUM('a','b')": {"'b'"}, "SET('a','b')": {"'a,b'"}, "POINT": {"POINT(1, 2)"},
			"UUID": either([]string{"UUID()"}, nil), "INET6": either([]string{"'::1'"}, nil),
		},
	} {
		s := servers[kind]
		for typ, list := range values {
			for _, literal := range list {
				t.Run(kind+" "+typ+" "+literal, func(t *testing.T) {
					s.execute(t, "DROP TABLE IF EXISTS v", "CREATE TABLE v (id INT PRIMARY KEY, x "+typ+")", "INSERT INTO v VALUES (1, "+literal+")")
					var result struct {
						Results []struct{ Rows [][]json.RawMessage }
					}
					must(t, json.Unmarshal([]byte(branchtest.MustRun(t, s, branchtest.Next(statement{SQL: "SELECT x FROM v"}))), &result))
					value := result.Results[0].Rows[0][0]
					branchtest.MustRun(t, s, branchtest.Next(one(kind, "INSERT INTO v VALUES (2, ?)", value)))
					if n, err := s.number(t.Context(), "SELECT COUNT(*) FROM v a, v b WHERE a.id = 1 AND b.id = 2 AND a.x = b.x"); err != nil || n != 1 {
						t.Errorf("%s became another value, %v", value, err)
					}
				})
			}
		}
	}
}

// A mistake has the same reason code in both databases, and MariaDB's message names the statement.
func TestSameMistakeSameReason(t *testing.T) {
	servers := newServers(t)
	for _, s := range servers {
		s.execute(t, "CREATE TABLE item (id INT PRIMARY KEY, name VARCHAR(3) NOT NULL, n SMALLINT CHECK (n > 0))", "INSERT INTO item VALUES (1, 'a', 1)",
			"CREATE TABLE part (id INT PRIMARY KEY, item INT, FOREIGN KEY (item) REFERENCES item (id))", "INSERT INTO part VALUES (1, 1)")
	}
	servers[pg].execute(t, "CREATE FUNCTION refuse() RETURNS INT LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'sold out'; END $$",
		"CREATE PROCEDURE ends() LANGUAGE plpgsql AS $$ BEGIN COMMIT; END $$")
	servers[maria].execute(t, "CREATE FUNCTION refuse() RETURNS INT BEGIN SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'sold out'; RETURN 1; END",
		"CREATE PROCEDURE ends() BEGIN COMMIT; END")
	for mistake, test := range map[string]struct {
		sql  string
		code pb.Reason_Code
	}{
		"unique violation":         {"INSERT INTO item VALUES (1, 'b', 1)", pb.Reason_CONSTRAINT},
		"foreign key, child":       {"INSERT INTO part VALUES (2, 9)", pb.Reason_CONSTRAINT},
		"foreign key, parent":      {"DELETE FROM item", pb.Reason_CONSTRAINT},
		"check constraint":         {"UPDATE item SET n = 0", pb.Reason_CONSTRAINT},
		"not null":                 {"UPDATE item SET name = NULL", pb.Reason_CONSTRAINT},
		"not null, left out":       {"INSERT INTO item (id) VALUES (2)", pb.Reason_CONSTRAINT},
		"syntax error":             {"SELECT FROM WHERE", pb.Reason_INVALID},
		"unknown table":            {"SELECT * FROM nowhere", pb.Reason_INVALID},
		"unknown column":           {"SELECT colour FROM item", pb.Reason_INVALID},
		"unknown function":         {"SELECT nothing(1)", pb.Reason_INVALID},
		"unknown procedure":        {"CALL nothing(1)", pb.Reason_INVALID},
		"ambiguous column":         {"SELECT id FROM item, part", pb.Reason_INVALID},
		"too few values":           {"INSERT INTO item (id, name) VALUES (2)", pb.Reason_INVALID},
		"out of range":             {"UPDATE item SET n = 40000", pb.Reason_INVALID},
		"too long":                 {"UPDATE item SET name = 'long'", pb.Reason_INVALID},
		"not a number":             {"UPDATE item SET n = 'many'", pb.Reason_INVALID},
		"several rows where one":   {"SELECT (SELECT id FROM (SELECT 1 AS id UNION SELECT 2) two)", pb.Reason_INVALID},
		"missing privilege":        {"SELECT * FROM {secret}", pb.Reason_FAILED},
		"an error of the database": {"SELECT refuse()", pb.Reason_APPLICATION},
		"commit in a procedure":    {"CALL ends()", pb.Reason_UNSUPPORTED},
		"DDL":                      {"DROP TABLE item", pb.Reason_UNSUPPORTED},
		"an argument too many":     {"", pb.Reason_INVALID},
	} {
		for kind, s := range servers {
			secret := map[string]string{pg: "pg_authid", maria: "mysql.user"}[kind]
			list := []statement{{SQL: "UPDATE counter SET n = n + 1"}, {SQL: strings.ReplaceAll(test.sql, "{secret}", secret)}}
			if test.sql == "" {
				list[1] = statement{SQL: "SELECT 1", Args: []any{1}}
			}
			v := branchtest.Vote(t, s, branchtest.Next(list...))
			if v.Code != test.code || kind == maria && !strings.HasPrefix(v.Message, "statements[1]") {
				t.Errorf("%s, %s: %v %q, want %v and the statement", kind, mistake, v.Code, v.Message, test.code)
			}
		}
	}
}

// In both databases, a deadlock between two branches yields CONFLICT.
func TestSameConflictSameReason(t *testing.T) {
	pause := map[string]statement{pg: {SQL: "SELECT pg_sleep(0.2)"}, maria: {SQL: "SELECT SLEEP(0.2)"}}
	for kind, s := range newServers(t) {
		s.execute(t, "INSERT INTO account VALUES (1, 0)")
		first, second := change(kind, 0, 1), change(kind, 1, 1)
		works := []participant.Work{branchtest.Next(first, pause[kind], second), branchtest.Next(second, pause[kind], first)}
		votes := make(chan resource.Vote, len(works))
		for _, w := range works {
			go func() {
				v, err := s.Prepare(within(t), w)
				if err != nil {
					t.Errorf("%s: %v", kind, err)
				}
				votes <- v
			}()
		}
		conflicts := 0
		for range works {
			if v := <-votes; v.Code == pb.Reason_CONFLICT {
				conflicts++
			} else if v.Kind != pb.Vote_VOTE_PREPARED {
				t.Errorf("%s: %v %s", kind, v.Code, v.Message)
			}
		}
		if conflicts == 0 {
			t.Errorf("%s: both are prepared", kind)
		}
		for _, w := range works {
			branchtest.MustSettle(t, s.Rollback, w, pb.Settled_SETTLED_DONE)
		}
	}
}
