package sdk

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// A follower returns the ids of the next rows in the table ledger.
type follower func(c *C) []string

// testFollowers checks the checklist's question about readers that follow a table: the fault, and each remedy.
func testFollowers(t *testing.T, target *Target) {
	id := target.Dialect("bigint GENERATED ALWAYS AS IDENTITY", "bigint AUTO_INCREMENT")
	changed := target.Dialect("timestamptz DEFAULT clock_timestamp()", "datetime(6) DEFAULT now(6)")
	target.A.Define(t, fmt.Sprintf("CREATE TABLE ledger (id %s PRIMARY KEY, changed %s, exported boolean NOT NULL DEFAULT false, amount int)", id, changed))
	defer target.A.Do(t, "DROP TABLE ledger")

	run := func(name string, f func(c *C)) {
		t.Run(name, func(t *testing.T) {
			target.A.Do(t, "DELETE FROM ledger")
			target.Run(t, Case{Run: f}, false)
		})
	}

	for _, column := range []string{"id", "changed"} {
		run("the fault/"+column, func(c *C) {
			seen := followOvertakingCommit(c, byColumn(column))
			c.Check(len(seen) < len(ledgerIDs(c)), "the reader has skipped nothing: %v", seen)
		})
	}

	remedies := map[string]func(*testing.T) follower{"marks": byMarks}
	if target.Engine.IsPostgres() {
		target.A.Define(t, documentedSQL(t, "postgres.md", "ALTER TABLE ledger")...)
		remedies["transaction ids"] = byTransactionID
	}
	for name, remedy := range remedies {
		run(name+"/an overtaking commit", func(c *C) {
			next := remedy(t)
			awaitEachRowOnce(c, next, followOvertakingCommit(c, next))
		})
		run(name+"/concurrent writers", func(c *C) {
			next := remedy(t)
			awaitEachRowOnce(c, next, followConcurrentWriters(c, next))
		})
	}

	run("the fault/updates", func(c *C) { c.Check(!seesBothWrites(c, "changed", updateEntry), "the reader has skipped nothing") })
	if target.Engine.IsPostgres() {
		target.A.Define(t, slices.Concat(documentedSQL(t, "postgres.md", "CREATE FUNCTION take_turn"), documentedSQL(t, "postgres.md", "CREATE FUNCTION stamp"))...)
		defer target.A.Do(t, "DROP FUNCTION take_turn, stamp CASCADE")
	} else {
		target.A.Define(t, documentedSQL(t, "mysql.md", "CREATE TABLE ledger_turn")...)
		defer target.A.Do(t, "DROP TABLE ledger_turn")
	}
	run("turns/inserts", func(c *C) {
		for _, column := range []string{"id", "changed"} {
			c.Check(seesBothWrites(c, column, insertEntry), "the reader by %s has skipped a row", column)
		}
	})
	run("turns/updates", func(c *C) { c.Check(seesBothWrites(c, "changed", updateEntry), "the reader has skipped a row") })
}

// documentedSQL returns the statements of the block in a guide that starts with the given text.
func documentedSQL(t *testing.T, guide, start string) []string {
	page, err := os.ReadFile(filepath.Join(Root(), "docs/guides", guide))
	must(t, err)
	_, rest, found := strings.Cut(string(page), "```sql\n"+start)
	if !found {
		t.Fatalf("%s has no block that starts with %s", guide, start)
	}

	block, _, _ := strings.Cut(start+rest, "```")
	block, compound, _ := strings.Cut(block, "DELIMITER //")
	return slices.Concat(simpleStatement.FindAllString(block, -1), strings.FieldsFunc(strings.TrimSpace(compound), func(r rune) bool { return r == '/' }))
}

// simpleStatement matches a statement up to its semicolon, which is not one in a function's body.
var simpleStatement = regexp.MustCompile(`(?s)(?:[^;$]|\$\$.*?\$\$|\$)*;`)

func insertEntry(_ *C, amount int) string {
	return fmt.Sprintf("INSERT INTO ledger (amount) VALUES (%d)", amount)
}

func updateEntry(c *C, amount int) string {
	c.A.Do(c, insertEntry(c, -amount))
	return fmt.Sprintf("UPDATE ledger SET amount = %d, changed = %s WHERE id = %s", amount, c.Dialect("now()", "now(6)"), c.A.Column(c, "SELECT max(id) FROM ledger")[0])
}

// seesBothWrites reports whether a reader that follows a column sees a write whose transaction is slow, and a later one.
func seesBothWrites(c *C, column string, write func(*C, int) string) bool {
	c.A.Do(c, "DELETE FROM ledger")
	slow, later := write(c, 1), write(c, 2)
	c.A.Do(c, insertEntry(c, 0)) // the reader resumes after this row, which does not change
	next := byColumn(column)
	next(c)

	var seen []string
	var wait func()
	c.Transaction(c.Call(Exec("a", slow)), c.Then(func() {
		var hasEnded atomic.Bool
		wait = c.Go(func() { defer hasEnded.Store(true); c.A.Do(c, later) })
		c.Eventually("the later write has ended or waits", func() bool {
			return hasEnded.Load() || c.A.IsWaiting(c, c.Dialect(later, "UPDATE ledger_turn SET n = n + 1 WHERE id = 1"))
		})
		seen = next(c)
	})).OK()
	wait()

	c.Eventually("both writes are visible", func() bool { return len(c.A.Column(c, "SELECT id FROM ledger WHERE amount > 0")) == 2 })
	return len(seen)+len(next(c)) == 2
}

// byColumn resumes after the highest value that it has seen in a column.
func byColumn(column string) follower {
	condition := "true"
	return func(c *C) []string {
		ids := c.A.Column(c, fmt.Sprintf("SELECT id FROM ledger WHERE %s ORDER BY %s", condition, column))
		if len(ids) > 0 {
			condition = fmt.Sprintf("%[1]s > (SELECT %[1]s FROM ledger WHERE id = %[2]s)", column, ids[len(ids)-1])
		}
		return ids
	}
}

func byMarks(t *testing.T) follower {
	statements := documentedSQL(t, "existing-code.md", "SELECT id FROM ledger")
	return func(c *C) []string {
		ids := c.A.Column(c, statements[0])
		for _, id := range ids {
			c.A.Do(c, strings.Replace(statements[1], "?", id, 1))
		}
		return ids
	}
}

func byTransactionID(t *testing.T) follower {
	// Short pages end in the middle of a transaction's rows.
	query := strings.Replace(documentedSQL(t, "postgres.md", "SELECT xact_id")[0], "LIMIT 100", "LIMIT 3", 1)
	xactID, id := "0", "0"
	return func(c *C) (ids []string) {
		rows, err := c.A.Query(query, xactID, id)
		c.Must(err)
		defer rows.Close()

		for rows.Next() {
			c.Must(rows.Scan(&xactID, &id))
			ids = append(ids, id)
		}
		c.Must(rows.Err())
		return ids
	}
}

// addEntry inserts one row in a nested savepoint, and another in a savepoint that rolls back.
func addEntry() Step {
	insert := Exec("a", "INSERT INTO ledger (amount) VALUES (1)")
	return Begin("a", Begin("a", insert), Try(Begin("a", insert, Fail(http.StatusPaymentRequired))))
}

// followOvertakingCommit returns the rows that a reader sees while transactions commit in another order than they
// insert. The early one writes first and last. Between its writes, the slow one prepares its row, and a third commits.
func followOvertakingCommit(c *C, next follower) (seen []string) {
	read := func() { seen = append(seen, next(c)...) }
	isPrepared, mayCommit := c.Event("the slow branch is prepared"), c.Event("the slow transaction may commit")
	slow := make(chan func(), 1)

	c.Transaction(addEntry(), c.Then(func() {
		slow <- c.Go(func() { c.Transaction(c.Call(addEntry()), c.Then(isPrepared.Set), c.Then(mayCommit.Wait)).OK() })
		isPrepared.Wait()
		c.Transaction(c.Call(addEntry())).OK() // it would hang if the remedy serialized the writers
		read()
	}), addEntry()).OK()
	read()

	mayCommit.Set()
	(<-slow)()
	c.Eventually("all four rows are visible", func() bool { return len(ledgerIDs(c)) == 4 })
	read()
	return seen
}

// followConcurrentWriters returns the rows that a reader sees while transactions commit, or roll back after the prepare.
func followConcurrentWriters(c *C, next follower) (seen []string) {
	const writers, transactions = 4, 9

	var finished atomic.Bool
	wait := c.Go(func() {
		defer finished.Store(true)
		Concurrently(writers, func(int) {
			for n := range transactions {
				if write := c.Call(addEntry(), addEntry()); n%3 == 0 {
					c.Transaction(write, Fail(http.StatusPaymentRequired)).Fails("other")
				} else {
					c.Transaction(write).OK()
				}
			}
		})
	})
	c.Eventually("the writers have finished", func() bool {
		seen = append(seen, next(c)...)
		return finished.Load()
	})
	wait()
	return seen
}

func ledgerIDs(c *C) []string {
	return slices.Sorted(slices.Values(c.A.Column(c, "SELECT id FROM ledger")))
}

func awaitEachRowOnce(c *C, next follower, seen []string) {
	want := ledgerIDs(c)
	c.Eventually("the reader has caught up", func() bool {
		seen = append(seen, next(c)...)
		return len(seen) >= len(want)
	})

	seen = append(seen, next(c)...)
	slices.Sort(seen)
	c.Check(slices.Equal(seen, want), "the reader has seen %v, want %v", seen, want)
}
