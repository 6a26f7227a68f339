//go:build soak

package promela

import (
	"flag"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/support/seed"
)

var (
	all  = flag.Bool("all", false, "run all small searches instead of a random eighth")
	full = flag.Bool("full", false, "run all searches, including the large ones (about an hour on 2 cores)")
)

// TestModels checks that the models hold, that the REACH states are reachable, and that each disabled rule
// yields a counter-example.
func TestModels(t *testing.T) {
	t.Parallel()
	sample := !*all && !*full && !strings.Contains(flag.Lookup("test.run").Value.String(), "/")
	first := seed.Rand.IntN(8)
	for i, c := range checks {
		if c.size == huge && !*full || sample && (c.size == large || i%8 != first) {
			continue
		}
		t.Run(c.name(), func(t *testing.T) {
			t.Parallel()
			c.test(t)
		})
	}
}

func (c check) test(t *testing.T) {
	w := newWorkspace(t, c.model, c.switches, c.want != holds)
	out := w.search(c)
	if found, err := parsePanOutput(out); err != nil || found != c.want {
		t.Fatalf("found %q, want %q: %v:\n%s", found, c.want, err, out)
	}
	if c.want == holds {
		return
	}
	trail := w.trail()
	if len(trail) == 0 {
		t.Fatalf("the trail has no events:\n%s", out)
	}
	if c.scenario == "" {
		return
	}
	t.Log(c.scenario)
	for _, e := range trail {
		t.Log(e)
	}
}

// Only a complete search without errors counts as "holds".
func TestParsePanOutput(t *testing.T) {
	const end = "State-vector 92 byte, depth reached 112, errors: 0\n   405075 states, stored\n"
	if found, err := parsePanOutput(end); found != holds || err != nil {
		t.Errorf("a complete search: found %q, %v", found, err)
	}
	failed := strings.Replace(end, "errors: 0", "errors: 1", 1)
	if found, err := parsePanOutput("pan:1: assertion violated 0 (at depth 3)\n" + failed); found != breaks || err != nil {
		t.Errorf("a violated assertion: found %q, %v", found, err)
	}
	for _, out := range []string{
		"", "Depth=  112 States= 1e+06 Transitions= 1e+06\n", "errors: 0\n", failed,
		"error: max search depth too small\n" + end, "pan: out of memory\n" + end,
		"Warning: Search not completed\n" + end, "pan: reached -DMEMLIM bound\n" + end,
	} {
		if _, err := parsePanOutput(out); err == nil {
			t.Errorf("%q is accepted", out)
		}
	}
}

// Every BUG_ and REACH switch must have a check.
func TestEverySwitchIsUsed(t *testing.T) {
	used := map[string]bool{}
	for _, c := range checks {
		for _, name := range c.switches {
			used[c.model+".pml "+name] = true
		}
	}
	files, _ := filepath.Glob("*.pml") // the pattern is valid
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		for _, name := range regexp.MustCompile(`\b(BUG_[AFHPS]|REACH)[A-Z0-9_]*\b`).FindAllString(string(text), -1) {
			if !used[file+" "+name] {
				t.Errorf("%s: nothing uses %s", file, name)
			}
		}
	}
}

// Each BUG_ switch begins with the rule that it breaks, and the design must state that rule.
func TestRulesInDocs(t *testing.T) {
	design := ""
	for _, name := range []string{"protocol.md", "interactive-protocol.md", "failover.md", "pause.md", "libraries/hold.md"} {
		design += readFile(t, "../../../docs/design/"+name)
	}
	for _, c := range broken {
		if rule, _, _ := strings.Cut(c.bug(), "_"); !strings.Contains(design, "# "+rule+" ") {
			t.Errorf("%s breaks the rule %s, which has no heading in docs/design", c.bug(), rule)
		}
	}
}

// The README's example of a counter-example names a test that exists.
func TestExampleInReadme(t *testing.T) {
	named := regexp.MustCompile(`TestModels/([^$]*)\$`).FindStringSubmatch(readFile(t, "README.md"))
	if named == nil || !slices.ContainsFunc(broken, func(c check) bool { return c.name() == named[1] }) {
		t.Errorf("README.md names the test %q, which does not exist", named)
	}
}

func readFile(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}
