package myschema

import (
	"context"
	"slices"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/participant/schema"
)

// The queries for risky tables take the database's name. The agent's user sees that database's tables and indexes, but
// not their columns, nor other databases. Where that is not enough, they read InnoDB's dictionary, which needs only PROCESS.
const (
	// innodbTables decodes MariaDB's names of InnoDB tables, which are file names: DATABASE/TABLE#P#PARTITION.
	innodbTables = `(SELECT table_id,
		CONVERT(CONVERT(BINARY SUBSTRING_INDEX(name, '/', 1) USING filename) USING utf8mb4) AS db,
		CONVERT(CONVERT(BINARY SUBSTRING_INDEX(SUBSTRING_INDEX(name, '/', -1), '#', 1) USING filename) USING utf8mb4) AS name
		FROM information_schema.innodb_sys_tables WHERE name NOT LIKE '%/#%') AS innodb_tables`

	// The two bits of prtype mark the column ROW START, and mtype 6 is an integer.
	selectTransactionHistories = "SELECT name FROM " + innodbTables + ` WHERE BINARY db = ?
		AND table_id IN (SELECT table_id FROM information_schema.innodb_sys_columns WHERE prtype & 0xC000 = 0x4000 AND mtype = 6)`

	selectFulltext = "SELECT table_name FROM information_schema.statistics WHERE table_schema = ? AND index_type = 'FULLTEXT'"

	selectTables = "SELECT table_name FROM information_schema.tables WHERE table_schema = ? AND engine = 'InnoDB' AND table_type <> 'SEQUENCE'"
	// A unique index on columns that are NOT NULL serves as a primary key.
	selectKeyed = `SELECT table_name FROM information_schema.statistics WHERE table_schema = ? AND non_unique = 0 AND index_type = 'BTREE'
		GROUP BY table_name, index_name HAVING MAX(nullable) = ''`
)

// checkTables names the tables whose risks apply to this server.
func (s Server) checkTables(ctx context.Context, db Querier, f *sqlbranch.Findings) error {
	var hasBinaryLog bool
	err := db.QueryRowContext(ctx, "SELECT @@log_bin").Scan(&hasBinaryLog)
	find := func(query string) (tables []string) {
		if err == nil {
			tables, err = column(ctx, db, query, s.Database)
		}
		return tables
	}

	if s.MariaDB {
		schema.TransactionHistories.Report(f, find(selectTransactionHistories))
	}

	schema.FulltextIndexes.Report(f, find(selectFulltext))

	if hasBinaryLog { // without one, the server can have no replica
		tables := find(selectTables)
		keyed := find(selectKeyed)
		schema.MissingPrimaryKeys.Report(f, slices.DeleteFunc(tables, func(table string) bool { return slices.Contains(keyed, table) }))
	}
	return err
}
