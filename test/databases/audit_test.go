package databases

import (
	"fmt"
	"strings"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// audit waits until nothing is prepared, then compares the participants' data with the reported outcomes.
func (l *load) audit() {
	t := l.w.T
	t.Helper()
	l.w.nothingPrepared(*settleLimit)
	for mark, u := range l.unknown {
		r, err := l.resolveUnknown(u)
		if err != nil {
			t.Fatalf("get the outcome of %s: %v", u.ID, err)
		}
		l.outcomes[mark] = r.GetOutcome()
	}
	l.w.nothingPrepared(*settleLimit)
	eventually.Within(t, *settleLimit, "no lock is left in the KV", func() bool {
		r, err := l.w.Client.ScanKV(within(t), kv, &pb.ScanRequest{Limit: 1})
		return err == nil && r.GetLocks() == 0
	})
	t.Logf("%d transactions: %d submitted and %d interactive ones committed, %d initially unknown, aborted by reason %v; %d sums read in transactions, %d plain reads, %d increments",
		len(l.postings), l.commits.Load(), l.runs.Load(), len(l.unknown), l.aborts, l.audits.Load(), l.reads.Load(), l.bumps.Load())
	l.compare()
	for _, kind := range databases {
		if n, err := dbs[kind].number(within(t), "SELECT n FROM counter"); err != nil || n != l.bumps.Load() {
			t.Errorf("%s: the counter is %d, %v; want %d", kind, n, err, l.bumps.Load())
		}
	}
}

// contents is the committed data of a participant.
type contents struct {
	balances map[int]int
	marks    map[string]bool
}

// compare checks each participant's changes since the start of the load against the reported outcomes.
func (l *load) compare() {
	for kind, before := range l.before {
		t := l.w.T
		found := l.w.contents(kind)
		want := contents{map[int]int{}, map[string]bool{}}
		for mark, list := range l.postings {
			for _, p := range list {
				if p.kind == kind && l.outcomes[mark] == pb.Outcome_COMMIT {
					want.balances[p.account] += p.delta
					want.marks[mark] = true
				}
			}
		}
		for mark := range want.marks {
			if !found.marks[mark] {
				t.Errorf("%s: committed transaction %s is missing", kind, mark)
			}
		}
		for mark := range found.marks {
			if !want.marks[mark] && !before.marks[mark] {
				t.Errorf("%s: %s was applied, but its outcome is %v", kind, mark, l.outcomes[mark])
			}
		}
		for a := range accounts {
			if changed := found.balances[a] - before.balances[a]; changed != want.balances[a] {
				t.Errorf("%s: account %d changed by %d, want %d", kind, a, changed, want.balances[a])
			}
		}
	}
}

// contents reads accounts and marks of a participant.
func (w *fixture) contents(kind string) contents {
	w.T.Helper()
	c := contents{map[int]int{}, map[string]bool{}}
	var marks, balances []string
	if kind == kv {
		for key, value := range w.Scan(kv, "") {
			if mark, ok := strings.CutPrefix(key, "mark/"); ok {
				marks = append(marks, mark)
			} else {
				balances = append(balances, strings.TrimPrefix(key, "acct/")+" "+value)
			}
		}
	} else {
		ctx := within(w.T)
		var err1, err2 error
		marks, err1 = dbs[kind].text(ctx, "SELECT id FROM mark")
		balances, err2 = dbs[kind].text(ctx, "SELECT CONCAT(id, ' ', balance) FROM acct")
		if err1 != nil || err2 != nil {
			w.T.Fatal(err1, err2)
		}
	}
	for _, mark := range marks {
		c.marks[mark] = true
	}
	for _, row := range balances {
		var a, n int
		if _, err := fmt.Sscan(row, &a, &n); err != nil {
			w.T.Fatalf("%s: account and balance are %q: %v", kind, row, err)
		}
		c.balances[a] = n
	}
	return c
}
