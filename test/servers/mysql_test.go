//go:build soak

package servers

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/schema/myschema"
	"github.com/concordat-tx/concordat/test/support/dbserver"
)

// innoDB is MariaDB or MySQL, configured as setup requires, and with a binary log.
type innoDB struct {
	*dbserver.MariaDB
	t       *testing.T
	version myschema.Server
}

func startMariaDB(t *testing.T) server { return startInnoDB(t, dbserver.StartMariaDB) }
func startMySQL(t *testing.T) server   { return startInnoDB(t, dbserver.StartMySQL) }

func startInnoDB(t *testing.T, start func(context.Context, ...string) (*dbserver.MariaDB, error)) server {
	process, err := start(t.Context(), "--log-bin", "--sync-binlog=1", "--lock-wait-timeout=50")
	must(t, err)
	t.Cleanup(func() { _ = process.Close() })

	version, err := myschema.ReadServer(t.Context(), process.Admin())
	must(t, err)
	t.Log(version.Version)
	return &innoDB{process, t, version}
}

func (db *innoDB) series() string { return db.version.Series() }

func (db *innoDB) tables() []table {
	const alter = "ALTER TABLE t "
	common := []change{
		{"nothing", "DO 0", true},
		{"optimize", "OPTIMIZE TABLE t", true},
		{"index", "CREATE INDEX by_s ON t (s)", true},
		{"change-type", alter + "MODIFY spare BIGINT", true},
		{"add-column", alter + "ADD extra INT", false},
		{"rename", "RENAME TABLE t TO other, other TO t", false},
	}
	more := []change{
		{"rebuild", alter + "FORCE", false},
		{"unique", alter + "ADD UNIQUE by_s (s, id)", false},
		{"not-null", alter + "MODIFY s VARCHAR(40) NOT NULL", false},
		{"primary-key", alter + "DROP PRIMARY KEY, ADD PRIMARY KEY (id, s)", false},
		{"drop-column", alter + "DROP spare", false},
		{"drop-index", alter + "DROP KEY by_n", false},
		{"character-set", alter + "CONVERT TO CHARACTER SET ascii", false},
		{"check", alter + "ADD CHECK (n > 0)", false},
		{"copy", alter + "FORCE, ALGORITHM=COPY", false},
		{"copy-read-committed", "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED; " + alter + "MODIFY spare BIGINT", true},
		{"repartition", alter + "PARTITION BY HASH (id) PARTITIONS 2", false},
		{"analyze", "ANALYZE TABLE t", false},

		// The forms that docs/operate/maintenance.md advises on MariaDB.
		{"rebuild-shared", alter + "FORCE, LOCK=SHARED", true},
		{"index-shared", "CREATE INDEX by_s ON t (s) LOCK=SHARED", true},
		{"not-null-shared", alter + "MODIFY s VARCHAR(40) NOT NULL, LOCK=SHARED", true},
		{"copy-shared", alter + "MODIFY spare BIGINT, LOCK=SHARED", true},
		{"instant", alter + "ADD extra INT, ALGORITHM=INSTANT", true},
	}
	ofPlainTables := []change{
		{"add-fulltext", alter + "ADD FULLTEXT words (s)", false},
		{"foreign-key", alter + "ADD FOREIGN KEY (spare) REFERENCES t (id)", false},
		{"rebuild-inplace", alter + "FORCE, ALGORITHM=INPLACE, LOCK=NONE", true},
		{"index-inplace", "CREATE INDEX by_s ON t (s) ALGORITHM=INPLACE LOCK=NONE", true},
	}
	if db.version.CopiesTablesOnline() {
		ofPlainTables = append(ofPlainTables,
			change{"copy-lock-none", alter + "MODIFY spare BIGINT, LOCK=NONE", false},
			change{"alter-online", "ALTER ONLINE TABLE t MODIFY spare BIGINT", false},
			change{"copy-default-mode", "SET old_mode = ''; " + alter + "MODIFY spare BIGINT", false})
	}
	ofPartitions := []change{
		{"add-partition", alter + "ADD PARTITION (PARTITION p3 VALUES LESS THAN (300))", false},
		{"drop-partition", alter + "DROP PARTITION p2", false},
		{"truncate-partition", alter + "TRUNCATE PARTITION p2", false},
		{"rebuild-partition", alter + "REBUILD PARTITION p1", false},
		{"optimize-partition", alter + "OPTIMIZE PARTITION p1", false},
		{"reorganize", alter + "REORGANIZE PARTITION p1 INTO (PARTITION a VALUES LESS THAN (15), PARTITION b VALUES LESS THAN (100))", true},
		{"remove-partitioning", alter + "REMOVE PARTITIONING", false},
	}
	const search = "SELECT id FROM t WHERE MATCH (s) AGAINST ('apple')"
	ofFulltext := []change{{"search", search, true}, {"search-and-repair", search + "; " + alter + "FORCE", true}}

	create := func(rest string) []string {
		return []string{"CREATE TABLE t (" + columns + ", KEY by_n (n), PRIMARY KEY (id)" + rest}
	}
	const ranges = "PARTITION BY RANGE (id) (PARTITION p0 VALUES LESS THAN (10), PARTITION p1 VALUES LESS THAN (100), PARTITION p2 VALUES LESS THAN (200))"
	parent := []string{"CREATE TABLE parent (id INT PRIMARY KEY)", "INSERT INTO parent VALUES (1), (11), (12), (20)"}

	tables := []table{
		{name: "plain", create: create(")"), changes: slices.Concat(common, more, ofPlainTables)},
		{name: "partitioned", create: create(") " + ranges), changes: slices.Concat(common, more, ofPartitions)},
		{name: "fulltext", create: create(", FULLTEXT words (s))"), changes: slices.Concat(common, ofFulltext)},
		{name: "generated", create: create(", v INT AS (n + 1) VIRTUAL, KEY (v))"), changes: common},
		{name: "keyless", create: []string{"CREATE TABLE t (" + columns + ", KEY by_n (n))"}, changes: common},
		{
			name:    "cascade",
			create:  slices.Concat(parent, create(", FOREIGN KEY (id) REFERENCES parent (id) ON DELETE CASCADE)")),
			writes:  []string{writes[0], writes[1], "DELETE FROM parent WHERE id = 12"},
			changes: common,
		},
		{
			name:    "trigger",
			create:  slices.Concat(parent, create(")"), []string{"CREATE TRIGGER writes AFTER INSERT ON parent FOR EACH ROW BEGIN " + strings.Join(writes, "; ") + "; END"}),
			writes:  []string{"INSERT INTO parent VALUES (2)"},
			changes: common,
		},
	}
	if db.version.MariaDB {
		const byID = ", a BIGINT UNSIGNED AS ROW START, b BIGINT UNSIGNED AS ROW END, PERIOD FOR SYSTEM_TIME (a, b)"
		tables = append(tables,
			table{name: "time-history", create: create(") WITH SYSTEM VERSIONING"), changes: common},
			table{name: "transaction-history", create: create(byID + ") WITH SYSTEM VERSIONING"), changes: common[:1]})
	}
	return tables
}

func (db *innoDB) connect(id string) *session {
	s := newSession(db.t, "mysql", db.AdminDSN(""), "SELECT CONNECTION_ID()")
	if s.try("USE "+id) != nil {
		s.exec("CREATE DATABASE "+id, "USE "+id)
	}
	if db.version.MariaDB {
		s.exec("SET system_versioning_alter_history = KEEP")
	}
	return s
}

func (db *innoDB) begin(id string) []string          { return []string{"XA START '" + id + "'"} }
func (db *innoDB) decide(id, decision string) string { return "XA " + decision + " '" + id + "'" }
func (db *innoDB) drop(id string) string             { return "DROP DATABASE " + id }

func (db *innoDB) prepare(id string) []string {
	statements := []string{"XA END '" + id + "'", "XA PREPARE '" + id + "'"}
	if db.version.MariaDB {
		return slices.Insert(statements, 0, myschema.SQLDetachOnPrepare())
	}
	return statements
}

func (db *innoDB) isWaiting(s *session, forPrepared bool) bool {
	if holdsNoMetadataLock := forPrepared && db.version.MariaDB; !holdsNoMetadataLock {
		const query = "SELECT 1 FROM information_schema.processlist WHERE id = ? AND state LIKE 'Waiting for%lock'"
		if db.Admin().QueryRow(query, s.id).Scan(new(int)) == nil {
			return true
		}
	}

	// Only one case runs at a time, so any waiter is ours. Unlike innodb_trx, the status is not cached.
	var status string
	_ = db.Admin().QueryRow("SHOW ENGINE INNODB STATUS").Scan(new(string), new(string), &status) // may fail once after a restart
	_, transactions, _ := strings.Cut(status, "LIST OF TRANSACTIONS")
	return strings.Contains(transactions, "LOCK WAIT")
}

func (db *innoDB) inspect(s *session, kind table) (rows, faults []string) {
	rows = s.query("SELECT id, n, s FROM t USE INDEX ()")
	compare := func(fault, query string) {
		if !slices.Equal(s.query(query), rows) {
			faults = append(faults, fault)
		}
	}

	for _, index := range s.query("SELECT DISTINCT index_name FROM information_schema.statistics WHERE table_schema = DATABASE() AND table_name = 't'") {
		if column, ok := strings.CutPrefix(index, "by_"); ok {
			compare("index", fmt.Sprintf("SELECT id, n, s FROM t FORCE INDEX (%s) WHERE %s > '0'", index, column))
		}
		if index == "words" {
			compare("fulltext", "SELECT id, n, s FROM t WHERE MATCH (s) AGAINST ('apple lemon mango melon cherry' IN BOOLEAN MODE)")
		}
	}
	if strings.HasSuffix(kind.name, "-history") {
		compare("history", "SELECT id, n, s FROM t FOR SYSTEM_TIME AS OF NOW(6)")
	}

	if result := s.query("CHECK TABLE t"); len(result) != 1 || !strings.HasSuffix(result[0], " OK") {
		faults = append(faults, "index")
	}
	return rows, slices.Compact(faults)
}
