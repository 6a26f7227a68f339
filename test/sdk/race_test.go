package sdk

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
)

// A sale is a handler that reads an account, and takes 100 from it if it has them.
type sale struct {
	route string // sets the isolation level in a distributed transaction
	level string // of the local transaction, if it asks for one
	// In these statements, ID stands for the row, and SEEN for the balance that was read.
	read, write string
	// readWaits is true if the read takes a lock. Otherwise it is the write that waits for another sale.
	readWaits bool
}

const (
	readBalance = "SELECT balance FROM accounts WHERE id = ID"
	blindWrite  = "UPDATE accounts SET balance = SEEN - 100 WHERE id = ID"
)

// An ending is the kind of error of the second sale, and a text in its message.
type ending struct{ kind, says string }

var (
	soldTwice = ending{}
	declined  = ending{"other", "failed on purpose"}
	conflicts = ending{kind: "conflict"}
)

// testLongRace checks the first question of the checklist for a route: the fault, and each remedy. database is the name
// of a row in the checklist's table.
func testLongRace(t *testing.T, target *Target, database string) {
	run := func(name string, f func(c *C)) {
		t.Run(name, func(t *testing.T) { target.Run(t, Case{Run: f}, false) })
	}

	// The later request may be an ordinary one, on a route that takes no part.
	for _, plainSecond := range []bool{false, true} {
		for name, test := range map[string]struct {
			sale
			want ending
		}{
			"the fault":     {sale{read: readBalance, write: blindWrite}, soldTwice},
			"FOR UPDATE":    {sale{read: readBalance + " FOR UPDATE", write: blindWrite, readWaits: true}, declined},
			"one statement": {sale{read: "SELECT 100", write: "UPDATE accounts SET balance = balance - 100 WHERE id = ID AND balance >= 100"}, declined},
			// The balance serves as the version.
			"a version": {sale{read: readBalance, write: blindWrite + " AND balance = SEEN"}, declined},
		} {
			test.route = "/read-committed"
			run(fmt.Sprintf("%s/plain request=%t", name, plainSecond), func(c *C) { test.race(c, plainSecond, test.want) })
		}
	}
	run("a unique key", insertsOnce)

	// The checklist names the weakest level that is a remedy.
	levels := []string{"READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"}
	weakest := slices.Index(levels, documentedRemedy(t, database))
	for i, level := range levels {
		name := strings.ReplaceAll(strings.ToLower(level), " ", "-")
		s := sale{route: "/" + name, read: readBalance, write: blindWrite}
		s.readWaits = level == "SERIALIZABLE" && !target.Engine.IsPostgres()

		want := conflicts
		if i < weakest {
			want = soldTwice
		} else if s.readWaits && !strings.Contains(database, "snapshot isolation") {
			want = declined
		}
		run(level+"/of the route", func(c *C) { s.race(c, false, want) })

		s.level = name
		if want == conflicts { // Outside a distributed transaction, the database's own error arrives.
			want = ending{"other", target.Dialect("could not serialize", "has changed")}
		}
		run(level+"/of a plain request's local transaction", func(c *C) { s.race(c, true, want) })
	}
	run("a route's level does not protect a plain request", func(c *C) {
		sale{route: "/serializable", read: readBalance, write: blindWrite}.race(c, true, soldTwice)
	})
}

// documentedRemedy returns the isolation level that the checklist advises for a database.
func documentedRemedy(t *testing.T, database string) string {
	page, err := os.ReadFile(filepath.Join(Root(), "docs/guides/existing-code.md"))
	must(t, err)
	for line := range strings.Lines(string(page)) {
		if rest, found := strings.CutPrefix(line, "| "+database+" | "); found {
			level, _, _ := strings.Cut(rest, " |")
			return level
		}
	}
	t.Fatalf("the checklist has no row for %s", database)
	return ""
}

// race sends a second sale after the first has answered, but before its transaction has committed.
func (s sale) race(c *C, plainSecond bool, want ending) {
	x := c.Row("a")
	sql := func(statement, seen string) string {
		return strings.NewReplacer("ID", fmt.Sprint(x.ID), "SEEN", seen).Replace(statement)
	}

	failUnlessChanged := c.Ask(func(_ int, soFar Report) []Step { return declineIf(soFar.Last() == "0") })
	checkAndWrite := c.Ask(func(_ int, soFar Report) []Step {
		balance, err := strconv.Atoi(soFar.Last())
		c.Check(err == nil, "the read has yielded %q", soFar.Last())
		steps := append(declineIf(balance < 100), Exec("a", sql(s.write, soFar.Last())))
		if s.write != blindWrite {
			steps = append(steps, failUnlessChanged)
		}
		return steps
	})
	handler := Begin("a", Query("a", sql(s.read, "")), checkAndWrite).With("isolation", s.level)

	waiting := sql(s.write, "100")
	if s.readWaits {
		waiting = sql(s.read, "")
	}
	second := secondDuringFirst(c, s.route, handler, waiting, plainSecond)

	if want == soldTwice {
		second.OK()
	} else {
		second.Fails(want.kind, want.says)
	}
	x.Becomes(0)
}

func declineIf(condition bool) []Step {
	if condition {
		return []Step{Fail(http.StatusPaymentRequired)}
	}
	return nil
}

// insertsOnce races two handlers that insert a row if they find none. Both find none, so only the key can help.
func insertsOnce(c *C) {
	x := c.AbsentRow("a")
	insert := fmt.Sprintf("INSERT INTO accounts VALUES (%d, 100)", x.ID)
	handler := Begin("a", Query("a", fmt.Sprint("SELECT count(*) FROM accounts WHERE id = ", x.ID)), Exec("a", insert))

	secondDuringFirst(c, "/read-committed", handler, insert, false).Fails("other", "duplicate").Yields("0")
	x.Becomes(100)
}

// secondDuringFirst calls a handler twice, and returns the result of the second request. The first transaction commits
// once the second request has sent the statement that waits for it.
func secondDuringFirst(c *C, route string, handler Step, waiting string, plainSecond bool) (second Result) {
	call := Call(c.App.URL+route, handler)
	request := Transaction(call).With("max_retries", 0)
	if plainSecond {
		request = call
	}

	started := make(chan func(), 1)
	c.Script(Transaction(call, c.Then(func() {
		started <- c.Go(func() { second = c.Script(request) })
		c.Eventually("the second request waits", func() bool { return c.A.IsWaiting(c, waiting) })
	})).With("max_retries", 0)).OK()

	(<-started)()
	return second
}
