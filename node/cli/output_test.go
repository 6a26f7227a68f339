package cli

import (
	"bytes"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/node/explain"
)

func TestGrid(t *testing.T) {
	for name, tc := range map[string]struct {
		rows [][]string
		want string
	}{
		"columns are as wide as their widest cell": {
			[][]string{{"A", "B"}, {"long one", "x"}, {"", "y"}},
			"A         B\nlong one  x\n          y\n",
		},
		"control characters are replaced": {
			[][]string{{"\x1b[2J", "\u009b31m", "a\nb", "x\u202ey", "\u2028", "\xff"}},
			" [2J   31m  a b  x y     \ufffd\n",
		},
		"a short row keeps later rows aligned": {
			[][]string{{"NODE", "B"}, {"n1"}, {"n2", "x"}},
			"NODE  B\nn1    -\nn2    x\n",
		},
	} {
		t.Run(name, func(t *testing.T) {
			var b bytes.Buffer
			g := newGrid(&b)
			for _, row := range tc.rows {
				g.row(row...)
			}
			if g.flush(); b.String() != tc.want {
				t.Errorf("got %q, want %q", b.String(), tc.want)
			}
		})
	}
}

func TestDurationText(t *testing.T) {
	for d, want := range map[time.Duration]string{
		-time.Second:                          "0s",
		1234 * time.Millisecond:               "1.23s",
		12*time.Second + 300*time.Millisecond: "12s",
		90 * time.Second:                      "1m30s",
		25*time.Hour + 10*time.Minute + 30:    "25h10m",
		80 * time.Hour:                        "3d",
	} {
		if got := explain.DurationText(d); got != want {
			t.Errorf("%d: %q, want %q", d, got, want)
		}
	}
}
