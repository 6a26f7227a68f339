package postgres

import (
	"fmt"
	"slices"
	"testing"

	"github.com/concordat-tx/concordat/internal/receipt"
)

func TestEndRuns(t *testing.T) {
	t.Parallel()
	b, s := openStore(t, Options{})
	hold := func(run string, independent bool, key string) app {
		a, _ := b.newApp(true)
		a.do("BEGIN", sqlBegin(run, independent), sqlAdd(key))
		return a
	}
	pid := func(a app) uint64 { return uint64(a.conn.PgConn().PID()) }

	ordinary, independent := newRun(), newRun()
	sameTag := newRun()
	for receipt.RunTag(sameTag) != receipt.RunTag(ordinary) {
		sameTag = newRun()
	}
	lost := []uint64{pid(hold(ordinary, false, "a")), pid(hold(independent, true, "b")), pid(hold(independent, true, "c"))}
	alive, prepared := hold(sameTag, false, "d"), hold(independent, true, "e")
	branch := prepared.prepare()
	bystander, _ := b.newApp(true)
	bystander.do(fmt.Sprintf("SELECT pg_advisory_lock_shared(%d)", int64(receipt.RunHash(independent))))

	if tags, err := s.LongRunning(within(t)); len(tags) > 0 || err != nil {
		t.Fatalf("at first sight: %v, %v", tags, err)
	}
	tags, err := s.LongRunning(within(t))
	if err != nil || len(tags) != 4 || !slices.Contains(tags, receipt.RunTag(ordinary)) || !slices.Contains(tags, receipt.RunTag(independent)) {
		t.Fatalf("at second sight: %v, %v", tags, err)
	}

	ended, err := s.EndRuns(within(t), []string{ordinary, independent})
	slices.Sort(ended)
	slices.Sort(lost)
	if err != nil || !slices.Equal(ended, lost) {
		t.Errorf("ended %v, %v; want %v", ended, err, lost)
	}

	bystander.do(sqlAdd("a"), sqlAdd("b"), sqlAdd("c"))
	prepared.do("SELECT")
	mustDecide(t, s, commitOf(branch), done)
	mustDecide(t, s, commitOf(alive.prepare()), done)
}
