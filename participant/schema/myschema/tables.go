package myschema

import (
	"context"
	"fmt"
	"slices"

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

	// A table that MariaDB cannot open, as during DDL, has no engine. It is missing from the results of the other queries.
	selectUnopened = "SELECT table_name FROM information_schema.tables WHERE table_schema = ? AND table_type = 'BASE TABLE' AND engine IS NULL"

	selectNontransactional = `SELECT table_name, engine FROM information_schema.tables WHERE table_schema = ? AND table_type IN ('BASE TABLE', 'SYSTEM VERSIONED')
		AND engine NOT IN (SELECT engine FROM information_schema.engines WHERE transactions = 'YES' AND xa = 'YES') AND engine IS NOT NULL`

	selectFulltext = "SELECT table_name FROM information_schema.statistics WHERE table_schema = ? AND index_type = 'FULLTEXT'"

	selectTables = "SELECT table_name FROM information_schema.tables WHERE table_schema = ? AND engine = 'InnoDB' AND table_type <> 'SEQUENCE'"
	// A unique index on columns that are NOT NULL serves as a primary key.
	selectKeyed = `SELECT table_name FROM information_schema.statistics WHERE table_schema = ? AND non_unique = 0 AND index_type = 'BTREE'
		GROUP BY table_name, index_name HAVING MAX(nullable) = ''`
)

var (
	nontransactionalTables = schema.Finding{
		Category: schema.WrongData, Name: schema.NontransactionalTables, Subject: "nontransactional tables", Page: schema.Manual("guides/mysql.md#nontransactional-tables"),
		Consequence: "a write to them survives the rollback of an interactive transaction. Submitted SQL that uses them is refused",
		Fix:         "if distributed transactions write such a table, even through a trigger, run ALTER TABLE … ENGINE=InnoDB",
	}
	fulltextIndexes = schema.Finding{
		Category: schema.WrongData, Subject: "FULLTEXT indexes", Page: schema.Manual("design/server-bugs.md#fulltext-indexes"),
		Consequence: "if the server restarts while a branch is prepared, the branch's rows can be missing from the index",
		Fix:         "drain the database before a planned restart, and run ALTER TABLE … FORCE, LOCK=SHARED on these tables after a crash",
	}
	missingPrimaryKeys = schema.Finding{
		Category: schema.Other, Subject: "tables without a primary key", Page: schema.Manual("design/server-bugs.md#tables-without-a-primary-key"),
		Consequence: "a distributed transaction that writes such a table can stop the server's replicas with a lock wait timeout",
		Fix:         "add a primary key",
	}
	transactionHistories = schema.Finding{
		Category: schema.Other, Subject: "tables versioned by transaction id", Page: schema.Manual("design/server-bugs.md#tables-versioned-by-transaction-id"),
		Consequence: "once a distributed transaction has written such a table, queries with FOR SYSTEM_TIME AS OF a time fail",
		Fix:         "version the table by timestamp, or write it only in local transactions",
	}
)

// checkTables names the tables whose hazards apply to this server.
func (c checker) checkTables(ctx context.Context, f *schema.Findings) error {
	held, err := c.privileges(ctx, c.Database)
	if err != nil {
		return err
	}
	if !held.listsTables() {
		f.Add(schema.Unreadable, "tables")
	}

	var hasBinaryLog bool
	err = c.db.QueryRowContext(ctx, "SELECT @@log_bin").Scan(&hasBinaryLog)
	find := func(query string) (tables []string) {
		if err == nil {
			tables, err = column(ctx, c.db, query, c.Database)
		}
		return tables
	}

	var nontransactional []string
	if err == nil {
		nontransactional, err = c.listNontransactional(ctx)
	}
	f.Report(nontransactionalTables, nontransactional)

	innodb := find(selectTables)
	isOtherEngine := func(table string) bool { return !slices.Contains(innodb, table) }
	f.Report(fulltextIndexes, slices.DeleteFunc(find(selectFulltext), isOtherEngine))

	if hasBinaryLog { // without one, the server can have no replica
		isKeyed := map[string]bool{}
		for _, table := range find(selectKeyed) {
			isKeyed[table] = true
		}
		f.Report(missingPrimaryKeys, slices.DeleteFunc(innodb, func(table string) bool { return isKeyed[table] }))
	}

	if unopened := find(selectUnopened); len(unopened) > 0 {
		err = fmt.Errorf("the server could not open %s", schema.ListNames(unopened, 20))
	}
	return err
}

func (c checker) listNontransactional(ctx context.Context) (tables []string, err error) {
	var table, engine string
	err = each(ctx, c.db, selectNontransactional, []any{&table, &engine}, func() { tables = append(tables, table+" ("+engine+")") }, c.Database)
	return tables, err
}

// checkHistories looks for MariaDB's tables that are versioned by transaction id.
func (c checker) checkHistories(ctx context.Context, f *schema.Findings) error {
	if !c.MariaDB {
		return nil
	}

	tables, err := column(ctx, c.db, selectTransactionHistories, c.Database)
	f.Report(transactionHistories, tables)
	return unreadableIfDenied(err, f, "the versioning of tables")
}
