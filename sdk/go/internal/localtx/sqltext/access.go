package sqltext

import "slices"

// Access is a way in which a statement of MariaDB or MySQL reaches rows. It determines what the statement would lose
// with an old snapshot, or at a weaker isolation level. sdk/testdata/accesses.json specifies it for all libraries.
type Access string

// The kinds of access.
const (
	SnapshotRead Access = "read"   // may read from the snapshot
	LockingRead  Access = "lock"   // locks the rows that it reads, and at REPEATABLE READ the gaps between them
	Insert       Access = "insert" // adds given rows
	Search       Access = "search" // updates or deletes matching rows of one table, and locks as LockingRead does
	JoinedWrite  Access = "join"   // has a subquery or a join, whose rows only REPEATABLE READ is sure to lock
)

// tablelessWords may precede a parenthesis in a query that reads no table.
var tablelessWords = []string{"connection_id", "database", "found_rows", "last_insert_id", "lastval", "nextval", "now", "row_count", "select", "version"}

func (postgres) accesses(tokens) []Access { return nil }

func (mysql) accesses(ts tokens) []Access {
	for ts.at(0).is("(") {
		ts = ts[1:]
	}
	verb := ts.at(0)

	var nests, joins, locks, changes, readsTable, listsTables bool
	inTables := verb.is("update", "delete")
	for i := 1; i < len(ts); i++ {
		before, t := ts[i-1], ts[i]
		nests = nests || t.is("select", "table")
		joins = joins || t.is("join", "straight_join")
		locks = locks || t.is("update", "share") && before.is("for", "in")
		changes = changes || t.is("update", "delete") && before.is(")")

		callsFunction := t.is("(") && before.name() != "" && (!before.is(tablelessWords...) || ts.at(i-2).is("."))
		readsTable = readsTable || t.is("from", "table") || callsFunction

		inTables = inTables && !t.is("set", "where", "order", "returning")
		listsTables = listsTables || inTables && t.is(",")
	}

	isWrite := verb.is("insert", "replace", "update", "delete") || verb.is("with") && changes
	isQuery := verb.is("select", "with", "values", "table", "do") || verb.is("set") && !ts.at(1).is("statement")
	switch {
	case len(ts) == 0, verb.is("show", "get", "use", "savepoint", "release", "rollback"):
		return nil
	case isWrite && (nests || joins || listsTables || verb.is("with")):
		return []Access{JoinedWrite}
	case verb.is("insert", "replace"):
		return []Access{Insert}
	case isWrite:
		return []Access{Search}
	case !isQuery, locks && nests: // FOR UPDATE does not extend to a subquery
		return []Access{SnapshotRead, LockingRead}
	case locks:
		return []Access{LockingRead}
	case readsTable, verb.is("table"):
		return []Access{SnapshotRead}
	}
	return nil
}

// SuitsReadCommitted reports whether the statements access rows, and in autocommit mode behave at READ COMMITTED as they
// do at REPEATABLE READ.
func (t Traits) SuitsReadCommitted() bool {
	return len(t.Accesses) > 0 && !slices.Contains(t.Accesses, JoinedWrite)
}
