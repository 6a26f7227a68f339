package promela

import (
	"flag"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

var (
	all  = flag.Bool("all", false, "run all small searches instead of a random eighth")
	full = flag.Bool("full", false, "run all searches, including the large ones (about an hour on 2 cores)")
)

// TestModels checks that the models hold, that the REACH states are reachable, and that each disabled rule
// yields a counter-example.
func TestModels(t *testing.T) {
	sample := !*all && !*full && !strings.Contains(flag.Lookup("test.run").Value.String(), "/")
	first := rand.IntN(8)
	for i, c := range checks {
		if c.full && !*full || sample && (c.large || i%8 != first) {
			continue
		}
		t.Run(c.name(), func(t *testing.T) {
			t.Parallel()
			c.test(t)
		})
	}
}

func (c check) test(t *testing.T) {
	r := c.run(t)
	if c.want == holds {
		if !r.holds() {
			t.Fatalf("the model does not hold, or the search is incomplete (%s):\n%s", r.incomplete, r.output)
		}
		return
	}
	finds := map[want]string{
		breaks: "assertion violated", reaches: "assertion violated", deadlock: "invalid end state", cycle: "acceptance cycle",
	}
	if len(r.trail) == 0 || r.found != finds[c.want] {
		t.Fatalf("found %q, want %q:\n%s", r.found, finds[c.want], r.output)
	}
	if c.want == reaches {
		return
	}
	t.Log(c.scenario)
	for _, e := range r.trail {
		t.Log(e)
	}
	if c.want == breaks && (c.model == "attempts" || c.model == "floor") { // the real code must survive the trail
		replayOnCode(t, c.model, r.trail)
	}
}

// Only a complete search without errors counts as "holds".
func TestParsePanOutput(t *testing.T) {
	const end = "State-vector 92 byte, depth reached 112, errors: 0\n   405075 states, stored\n"
	for out, want := range map[string]string{
		end: "holds", "": "fails", "Depth=  112 States= 1e+06 Transitions= 1e+06\n": "fails", "errors: 0\n": "fails",
		"error: max search depth too small\n" + end: "does not hold", "pan: out of memory\n" + end: "does not hold",
		"Warning: Search not completed\n" + end: "does not hold", "pan: reached -DMEMLIM bound\n" + end: "does not hold",
		"pan:1: assertion violated 0 (at depth 3)\n" + strings.Replace(end, "errors: 0", "errors: 1", 1): "does not hold",
	} {
		r, err := parsePanOutput(out)
		got := "does not hold"
		if err != nil {
			got = "fails"
		} else if r.holds() {
			got = "holds"
		}
		if got != want {
			t.Errorf("%q: %s, want %s", out, got, want)
		}
	}
}

// Every BUG_ and REACH switch must have a check.
func TestEverySwitchIsUsed(t *testing.T) {
	used := map[string]bool{}
	for _, c := range checks {
		for _, flag := range c.flags {
			used[c.model+".pml "+strings.TrimPrefix(flag, "-D")] = true
		}
	}
	files, _ := filepath.Glob("*.pml") // the pattern is valid
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		for _, name := range regexp.MustCompile(`\b(BUG_[PH]|REACH)[A-Z0-9_]*\b`).FindAllString(string(text), -1) {
			if !used[file+" "+name] {
				t.Errorf("%s: nothing uses %s", file, name)
			}
		}
	}
}
