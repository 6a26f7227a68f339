package postgres

import (
	"testing"

	"github.com/concordat-tx/concordat/participant/internal/sqldb"
)

func TestPoll(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	wantBranches := func(when string, want bool) {
		t.Helper()
		if got, err := s.Poll(within(t)); err != nil || got.Branches != want || got.Incarnation != s.incarnation {
			t.Errorf("%s: %+v, %v", when, got, err)
		}
	}

	a, _ := b.newApp(true)
	a.do("BEGIN", sqlAdd("a"))
	wantBranches("a plain transaction", false)
	a.do("COMMIT")

	a.do("BEGIN", sqlBegin(newRun(), false), sqlAdd("a"))
	wantBranches("running", true)
	branch := a.prepare()
	wantBranches("prepared", true)
	mustDecide(t, s, commitOf(branch), done)
	wantBranches("committed", false)
}

func TestSizePools(t *testing.T) {
	for limit := sqldb.MinPostgresConnections; limit <= 40; limit++ {
		if p := sizePools(16, limit); p.total() != min(limit, 33) || p.work < 1 || p.settlers < 1 || p.control < 2 {
			t.Errorf("a limit of %d gives %+v", limit, p)
		}
	}
}
