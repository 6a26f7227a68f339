package localtx

import (
	"fmt"
	"slices"
	"testing"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx/sqltext"
)

func traitsOf(text string) sqltext.Traits {
	return sqltext.Analyze(branch.PostgresSyntax, sqltext.SQL{Text: text})
}

// teach lets a pool see a read, and then a write to each of the tables.
func teach(d *decidingReads, read string, safeMethod bool, tables ...string) {
	shape, _, _ := d.noteRead(traitsOf(read), safeMethod)
	for _, table := range tables {
		d.noteWrite([]*readShape{shape}, sqltext.Target{Name: table, Table: table})
	}
}

func TestOnlyNewAndDecidingReadsWait(t *testing.T) {
	d := decidingReadsOf(&branch.Pool{})
	teach(d, "SELECT a FROM orders", false, "orders")
	teach(d, "SELECT a FROM items", false, "orders")

	for _, c := range []struct {
		read       string
		safeMethod bool
		want       int
	}{
		{"SELECT a FROM orders", false, 100},
		{"SELECT a FROM orders", true, trialRuns},
		{"SELECT a FROM items", false, trialRuns - 1},
		{"SELECT 1", false, 0},
	} {
		got := 0
		for range 100 {
			if _, _, waits := d.noteRead(traitsOf(c.read), c.safeMethod); waits {
				got++
			}
		}
		if got != c.want {
			t.Errorf("%q (GET: %t) has waited %d times, want %d", c.read, c.safeMethod, got, c.want)
		}
	}
}

func TestPoolsMemoryIsBounded(t *testing.T) {
	d := decidingReadsOf(&branch.Pool{})
	const wide, unused = "SELECT 1 FROM a, b, c, d, e, f, g, h, i", "SELECT 1 FROM a"
	teach(d, wide, false, "a", "b", "c", "d", "e", "f", "g", "h", "i")
	teach(d, unused, false, "a")
	for i := range maxPoolShapes {
		teach(d, fmt.Sprint("SELECT 1 FROM t", i), false)
		d.lookUp(traitsOf(wide).Shape())
		d.skip(fmt.Sprint(i))
	}

	targets, skipped := d.lookUp(traitsOf(wide).Shape())
	if len(d.shapes) != maxPoolShapes || len(targets) != maxTargets || d.deciding.Load() != 1 {
		t.Errorf("the pool has %d shapes, of which %d decide, and one has %d targets", len(d.shapes), d.deciding.Load(), len(targets))
	}
	if len(skipped) != maxSkippedBranches || !slices.Contains(skipped, fmt.Sprint(maxPoolShapes-1)) {
		t.Errorf("the pool skips %q", skipped)
	}
}
