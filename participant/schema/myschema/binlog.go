package myschema

import (
	"context"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/participant/schema"
)

// A branch writes rows in both databases, and the server filters each row by its table. It filters statements by the
// session's default database, which is the application's for setup's grants, and Concordat's for the agent's XA COMMIT.
var binlogFilters = schema.Finding{
	Category: schema.Blocker, Subject: "filters of the binary log", Page: schema.Manual("operate/databases.md#filters-on-the-primary"),
	Consequence: "only a part of each branch reaches the log, so replicas and point-in-time recovery stop, or silently lack commits",
}

// checkBinlogFilters looks for a filter that logs only one of the application's database and Concordat's.
func (c checker) checkBinlogFilters(ctx context.Context, f *schema.Findings) error {
	var hasBinaryLog, foldsCase bool
	if err := c.db.QueryRowContext(ctx, "SELECT @@log_bin, @@lower_case_table_names <> 0").Scan(&hasBinaryLog, &foldsCase); err != nil {
		return err
	}
	if !hasBinaryLog {
		f.Check(true, "the server has no binary log", binlogFilters)
		return nil
	}

	only, ignored, err := c.readBinlogFilters(ctx)
	if err != nil {
		return unreadableIfDenied(err, f, "the filters of the binary log")
	}

	isIn := func(list, database string) bool {
		return slices.ContainsFunc(strings.Split(list, ","), func(name string) bool {
			return name == database || foldsCase && !c.MariaDB && strings.EqualFold(name, database)
		})
	}
	isLogged := func(database string) bool { return isIn(only, database) || only == "" && !isIn(ignored, database) }
	if isLogged(c.Database) == isLogged(c.Journal()) {
		f.Check(true, "none separates the two databases", binlogFilters)
		return nil
	}

	filter := "binlog_do_db = " + only
	if only == "" { // the server looks at the second list only if the first is empty
		filter = "binlog_ignore_db = " + ignored
	}
	hazard := binlogFilters
	hazard.Fix = "name both " + c.Database + " and " + c.Journal() + " in the filter, each on a line of its own, or neither, and restart the server. " +
		"If the database was already set up, then rebuild the replicas and take a new backup"
	f.Add(hazard, filter)
	return nil
}

// readBinlogFilters returns the values of binlog_do_db and binlog_ignore_db, as lists with commas.
func (c checker) readBinlogFilters(ctx context.Context) (only, ignored string, _ error) {
	statement := c.SQLBinaryLogStatus()
	columns := []any{new(any), new(any), &only, &ignored, new(any)}
	if c.MariaDB {
		columns = columns[:4]
	}

	if isAgent := c.setup == nil; isAgent && c.MariaDB {
		statement = "CALL " + c.Table("concordat_show_binlog_status") + "()"
	}
	err := each(ctx, c.db, statement, columns, func() {})
	return only, ignored, err
}

// checkSyncBinlog reports the value as the object, so that an acceptance does not cover a change.
func checkSyncBinlog(value string, f *schema.Findings) {
	hazard := schema.Finding{
		Category: schema.WrongData, Name: schema.SyncBinlog, Subject: "sync_binlog", Page: schema.Manual("operate/databases.md#server-requirements"),
		Consequence: "after a machine crash, replicas and recovery may miss branches",
		Fix:         "SET GLOBAL sync_binlog = 1",
	}
	if value == "1" {
		f.Check(true, value, hazard)
	} else {
		f.Add(hazard, "sync_binlog = "+value)
	}
}

// checkBinlogReaders names the sessions that stream the binary log. The server cannot tell a replica from another program.
func (c checker) checkBinlogReaders(ctx context.Context, f *schema.Findings) error {
	var hasBinaryLog bool
	if err := c.db.QueryRowContext(ctx, "SELECT @@log_bin").Scan(&hasBinaryLog); err != nil || !hasBinaryLog {
		return err
	}

	held, err := c.privileges(ctx, c.Database)
	if err != nil {
		return err
	}
	if !held.global.any("PROCESS") { // the server would list only the account's own sessions
		f.Add(schema.Unreadable, "the readers of the binary log")
	}
	return c.listBinlogReaders(ctx, f)
}

// listBinlogReaders reports the readers by their user, so that an acceptance covers the user's future replicas.
func (c checker) listBinlogReaders(ctx context.Context, f *schema.Findings) error {
	forReplicas := "A replica must not filter out " + c.Journal()
	if c.MariaDB {
		forReplicas += ", and must be checked after each crash of its primary"
	}

	readers, err := column(ctx, c.db, "SELECT CONCAT('user ', user) FROM "+c.SQLProcesslist()+" WHERE command LIKE 'Binlog Dump%'")
	f.Report(schema.Finding{
		Category: schema.WrongData, Name: schema.BinlogReaders, Subject: "readers of the binary log", Page: schema.Manual("operate/databases.md#binlog-readers-and-change-data-capture"),
		Consequence: "the log has a branch's rows from its prepare on, and tools such as gh-ost and Debezium apply or publish them even if it is rolled back",
		Fix:         "keep such tools away from tables that distributed transactions write; Debezium can capture a two-table outbox instead. " + forReplicas,
	}, readers)
	return err
}
