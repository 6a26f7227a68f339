package schema

import (
	"fmt"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// BugsPage describes the known bugs in the servers' two-phase commit.
const BugsPage = "https://github.com/concordat-tx/concordat/blob/main/docs/operate/server-bugs.md"

// TableRisk is a kind of table on which a server's two-phase commit is unsafe.
type TableRisk struct {
	Subject    string
	Effect     string
	Precaution string
}

// The risks that setup and doctor report. Each dialect looks for those that apply to its server.
var (
	FulltextIndexes = TableRisk{
		Subject:    "FULLTEXT indexes",
		Effect:     "if the server restarts while a branch is prepared, the branch's rows can be missing from a FULLTEXT index",
		Precaution: "drain the database before a planned restart, and run ALTER TABLE … FORCE, LOCK=SHARED on these tables after a crash",
	}
	MissingPrimaryKeys = TableRisk{
		Subject:    "tables without a primary key",
		Effect:     "a distributed transaction that writes such a table can stop the server's replicas with a lock wait timeout",
		Precaution: "add a primary key",
	}
	TransactionHistories = TableRisk{
		Subject:    "tables versioned by transaction id",
		Effect:     "once a distributed transaction has written such a table, queries with FOR SYSTEM_TIME AS OF a time fail",
		Precaution: "version the table by timestamp, or write it only in local transactions",
	}
	UnloggedTables = TableRisk{
		Subject:    "unlogged tables",
		Effect:     "a crash or failover empties an unlogged table, while the other databases keep their part of each transaction",
		Precaution: "if distributed transactions write such a table, run ALTER TABLE … SET LOGGED",
	}
)

// Report adds a finding that names the tables with this risk. Without any, the finding is FINE.
func (r TableRisk) Report(f *sqlbranch.Findings, tables []string) {
	f.Check(len(tables) == 0, pb.Finding_ADVICE, r.Subject, "none", ListNames(tables)+": "+r.Effect, r.Precaution+" (see "+BugsPage+")")
}

// ListNames lists database objects for a finding, sorted and without duplicates. It names at most 20, because
// applications can create any number of them.
func ListNames(names []string) string {
	const limit = 20
	names = slices.Compact(slices.Sorted(slices.Values(names)))
	if len(names) > limit {
		return fmt.Sprintf("%s and %d more", strings.Join(names[:limit], ", "), len(names)-limit)
	}
	return strings.Join(names, ", ")
}
