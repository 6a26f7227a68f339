package promela

import (
	"os"
	"regexp"
	"strings"
	"testing"
)

// The specification must name every BUG_ switch, and every subtest that it names must exist.
func TestRulesInDocs(t *testing.T) {
	text, tests := "", map[string]bool{}
	for _, name := range []string{"protocol.md", "interactive-protocol.md"} {
		raw, err := os.ReadFile("../../../docs/" + name)
		if err != nil {
			t.Fatal(err)
		}
		text += string(raw)
	}
	for _, c := range broken {
		tests[c.name()] = true
		if !strings.Contains(text, "`"+c.bug()+"`") {
			t.Errorf("the specification does not name %s: %s", c.bug(), c.scenario)
		}
	}
	for _, named := range regexp.MustCompile(`TestModels/([^$]*)\$`).FindAllStringSubmatch(text, -1) {
		if !tests[named[1]] {
			t.Errorf("the specification names the test %s, which does not exist", named[1])
		}
	}
}
