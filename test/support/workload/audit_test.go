package workload

import (
	"fmt"
	"strings"
	"testing"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

// Each case has one transfer from a to b, with the number 1.
func TestAuditFindsEveryDifference(t *testing.T) {
	var (
		nothing   = Contents{}
		paid      = Contents{map[int]bool{1: true}, map[int]int{1: -1}}
		received  = Contents{map[int]bool{1: true}, map[int]int{1: 1}}
		paidTwice = Contents{map[int]bool{1: true}, map[int]int{1: -2}}
	)

	for name, c := range map[string]struct {
		err     error
		a, b    Contents
		mayLose string
		problem string
		lost    int
	}{
		"committed":            {a: paid, b: received},
		"aborted":              {err: concordat.ErrAborted, a: nothing, b: nothing},
		"unknown, applied":     {err: concordat.ErrUnknownOutcome, a: paid, b: received},
		"unknown, not applied": {err: concordat.ErrUnknownOutcome, a: nothing, b: nothing},
		"expected loss":        {a: nothing, b: received, mayLose: "a", lost: 1},

		"committed, not applied": {a: nothing, b: nothing, problem: "b lacks the submitted transfer 1"},
		"aborted, applied":       {err: concordat.ErrAborted, a: paid, b: received, problem: "b has the submitted transfer 1"},
		"unexpected loss":        {a: nothing, b: received, problem: "and a lacks it"},
		"unknown, half applied":  {err: concordat.ErrUnknownOutcome, a: paid, b: nothing, mayLose: "a", problem: "and b lacks it"},
		"applied twice":          {a: paidTwice, b: received, problem: "account 1 in a has changed by -2"},
	} {
		l := &Load{Participants: []string{"a", "b"}, Accounts: 2}
		l.Record(Request{Kind: Submitted, Number: 1, Err: c.err})

		lost, err := l.AuditLoss(map[string]Contents{"a": c.a, "b": c.b}, c.mayLose)
		if (err != nil) != (c.problem != "") || !strings.Contains(fmt.Sprint(err), c.problem) || len(lost) != c.lost {
			t.Errorf("%s: got %v and %d lost; want %q and %d", name, err, len(lost), c.problem, c.lost)
		}
	}
}
