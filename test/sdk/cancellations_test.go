package sdk

import (
	"time"

	. "github.com/concordat-tx/concordat/test/sdk/harness"
	"github.com/concordat-tx/concordat/test/support/seed"
)

// A cancellation is what a caller has answered for a transaction that adds 1 to each of the rows.
type cancellation struct {
	answer Result
	rows   []*Row
	inTime bool // it came before the transaction returned
}

// cancelAtRandom cancels at least 300 transactions of a caller, each at a random moment, and compares its answers with the databases.
func cancelAtRandom(c *C, caller *App) {
	cancelHundred(c, caller, "two databases", func(cancel Step) (Step, []*Row) {
		x, y := c.Rows()
		return Transaction(cancel, x.Add(1), y.Add(1)), []*Row{x, y}
	})
	cancelHundred(c, caller, "a call", func(cancel Step) (Step, []*Row) {
		x, y := c.Rows()
		return Transaction(cancel, x.Add(1), c.Call(y.Add(1))), []*Row{x, y}
	})
	cancelHundred(c, caller, "one phase", func(cancel Step) (Step, []*Row) {
		x := c.Row("a")
		return InOnePhase(cancel, x.Add(1)), []*Row{x}
	})
}

// cancelHundred does that for one kind of transaction, until 100 cancellations have come in time. It goes on until one
// has caused a rollback and one has hit a commit, because otherwise it would have tested nothing.
func cancelHundred(c *C, caller *App, kind string, build func(cancel Step) (Step, []*Row)) {
	// Drivers and pools start at their first use, and need not survive a signal there.
	warmUp, rows := build(Op("active"))
	cancellation{answer: c.PostTo(caller, "/run", nil, warmUp).OK(), rows: rows}.check(c)

	const maxTransactions = 2000
	var all []cancellation
	window := 50 * time.Millisecond // adapts until it is a little longer than a transaction
	inTime, commits, rollbacks := 0, 0, 0
	for inTime < 100 || commits == 0 || rollbacks == 0 {
		if len(all) == maxTransactions {
			c.Fatalf("%s: of %d cancellations, %d came in time, %d hit a commit and %d caused a rollback", kind, len(all), inTime, commits, rollbacks)
		}

		// Late moments are likelier, because the commit is only a short part of a transaction.
		random := seed.Rand.Float64()
		delay := time.Duration((1 - random*random) * float64(window)).Round(time.Millisecond)
		transaction, rows := build(Op("background", Sleep(delay), Op("active"), Op("cancel")))
		answer := c.PostTo(caller, "/run", nil, transaction.With("timeout", *Short), Try())

		// The step active yields just before the cancellation, and the empty Try yields "ok" just after the transaction.
		one := cancellation{answer, rows, len(answer.Results) > 0 && answer.Results[0] != "ok"}
		all = append(all, one)
		if !one.inTime {
			window -= window / 15
			continue
		}

		inTime++
		window += window / 30
		switch answer.Error.Kind {
		case "", "unknown-outcome":
			commits++
		default:
			rollbacks++
		}
	}

	// This waits for locks, so it comes after all transactions.
	outcomes := map[string]int{}
	for _, one := range all {
		if outcome := one.check(c); one.inTime {
			outcomes[outcome]++
		}
	}
	c.Logf("%s: %v", kind, outcomes)
}

// check compares the answer with the rows, and describes the outcome.
func (one cancellation) check(c *C) string {
	one.rows[0].Unlocked()
	balance := one.rows[0].Balance()
	for _, row := range one.rows {
		row.Becomes(balance)
	}

	committed := balance == 101
	failure := one.answer.Error
	outcome := "rolled back"
	if committed {
		outcome = "committed"
	}

	if failure.Kind != "unknown-outcome" {
		c.Check(committed == (failure.Kind == ""), "the transaction has %s, but the answer is %v", outcome, one.answer.Message)
		return outcome
	}

	c.Check(failure.ID != "", "an unknown outcome has no id: %v", one.answer.Message)
	if failure.Code != "ONE_PHASE" { // follow the error's advice
		got := c.Script(Op("get").With("id", failure.ID))
		c.Check(committed == (got.Last() == "COMMIT"), "the transaction has %s, but Get answers %v", outcome, got.Message)
	}
	return "unknown, " + outcome
}
