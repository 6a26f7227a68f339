package main

import "testing"

func TestTable(t *testing.T) {
	for want, rows := range map[string][][]any{
		"A         B\nlong one  7\n-         y\n": {{"A", "B"}, {"long one", 7}, {"", "y"}},
		"NODE  B\nn1    -\nn2    x\n":             {{"NODE", "B"}, {"n1"}, {"n2", "x"}},
		" [2J   31m  a b  x y     \ufffd\n":       {{"\x1b[2J", "\u009b31m", "a\nb", "x\u202ey", "\u2028", "\xff"}},
	} {
		got := table(rows[0]...)
		for _, row := range rows[1:] {
			got.row(row...)
		}
		if got.String() != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
