//go:build soak

package servers

import (
	"slices"
	"strings"
	"testing"

	_ "github.com/jackc/pgx/v5/stdlib" // the driver "pgx"

	"github.com/concordat-tx/concordat/test/support/dbserver"
)

type postgres struct {
	*dbserver.Postgres
	t *testing.T
}

func startPostgres(t *testing.T) server {
	process, err := dbserver.StartPostgres(map[string]string{"lock_timeout": "50s"})
	must(t, err)
	t.Cleanup(func() { _ = process.Close() })

	db := &postgres{process, t}
	s := db.connect("public")
	defer s.close()
	s.exec("CREATE EXTENSION amcheck")
	return db
}

func (db *postgres) value(query string) string {
	s := db.connect("public")
	defer s.close()
	return s.query(query)[0]
}

func (db *postgres) series() string {
	return db.value("SELECT current_setting('server_version_num')::int / 10000")
}

func (db *postgres) tables() []table {
	const alter = "ALTER TABLE t "
	common := []change{
		{"nothing", "SELECT 1", true},
		{"index", "CREATE INDEX by_s ON t (s)", true},
		{"change-type", alter + "ALTER spare TYPE bigint", true},
		{"vacuum-full", "VACUUM FULL t", true},
		{"vacuum", "VACUUM (FREEZE, ANALYZE) t", false},
		{"reindex", "REINDEX TABLE t", false},
		{"reindex-concurrently", "REINDEX TABLE CONCURRENTLY t", true},
		{"add-column", alter + "ADD extra float DEFAULT random()", false},
		{"drop-column", alter + "DROP spare", false},
		{"not-null", alter + "ALTER s SET NOT NULL", false},
		{"rename", alter + "RENAME TO other; ALTER TABLE other RENAME TO t", false},
	}
	ofPlainTables := []change{
		{"index-concurrently", "CREATE UNIQUE INDEX CONCURRENTLY by_s ON t (s)", true},
		{"cluster", "CLUSTER t USING by_n", false},
		{"foreign-key", alter + "ADD FOREIGN KEY (spare) REFERENCES t (id)", false},
	}
	const reattach = "; ALTER TABLE t ATTACH PARTITION p1 FOR VALUES FROM (10) TO (100)"
	ofPartitions := []change{
		{"add-partition", "CREATE TABLE p2 PARTITION OF t FOR VALUES FROM (100) TO (200)", false},
		{"detach", alter + "DETACH PARTITION p1" + reattach, false},
		{"detach-concurrently", alter + "DETACH PARTITION p1 CONCURRENTLY" + reattach, false},
	}

	const keyed, index = "TABLE t (" + columns + ", PRIMARY KEY (id)", "CREATE INDEX by_n ON t (n)"
	partitioned := []string{
		"CREATE " + keyed + ") PARTITION BY RANGE (id)", index,
		"CREATE TABLE p0 PARTITION OF t FOR VALUES FROM (0) TO (10)", "CREATE TABLE p1 PARTITION OF t FOR VALUES FROM (10) TO (100)",
	}
	return []table{
		{name: "plain", create: []string{"CREATE " + keyed + ")", index}, changes: slices.Concat(common, ofPlainTables)},
		{name: "partitioned", create: partitioned, changes: slices.Concat(common, ofPartitions)},
		{name: "generated", create: []string{"CREATE " + keyed + ", v int GENERATED ALWAYS AS (n + 1) STORED UNIQUE)", index}, changes: common},
		{name: "keyless", create: []string{"CREATE TABLE t (" + columns + ")", index}, changes: common},
		{name: "unlogged", create: []string{"CREATE UNLOGGED " + keyed + ")", index}, changes: common[:1]},
	}
}

func (db *postgres) connect(id string) *session {
	s := newSession(db.t, "pgx", db.AdminDSN("postgres"), "SELECT pg_backend_pid()")
	s.exec("CREATE SCHEMA IF NOT EXISTS "+id, "SET search_path = "+id)
	return s
}

func (db *postgres) begin(string) []string             { return []string{"BEGIN"} }
func (db *postgres) prepare(id string) []string        { return []string{"PREPARE TRANSACTION '" + id + "'"} }
func (db *postgres) decide(id, decision string) string { return decision + " PREPARED '" + id + "'" }
func (db *postgres) drop(id string) string             { return "DROP SCHEMA " + id + " CASCADE" }

func (db *postgres) isWaiting(s *session, forPrepared bool) bool {
	blockers := db.value("SELECT pg_blocking_pids(" + s.id + ")::text")
	if forPrepared {
		return blockers == "{0}" // a prepared transaction has no process
	}
	return blockers != "{}"
}

func (db *postgres) inspect(s *session, _ table) (rows, faults []string) {
	rows = s.query("SELECT id, n, s FROM t")

	// With its second argument, bt_index_check also fails if a row of the table is missing from the index.
	const checkIndexes = "SELECT public.bt_index_check(oid, true)::text FROM pg_class WHERE relkind = 'i' AND relnamespace = current_schema()::regnamespace"
	if problems := s.query(checkIndexes); len(problems) == 0 || strings.Join(problems, "") != "" {
		faults = append(faults, "index")
	}
	return rows, faults
}
