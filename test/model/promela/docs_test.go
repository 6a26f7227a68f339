package promela

import (
	"os"
	"regexp"
	"strings"
	"testing"
)

// docs/protocol.md must name every BUG_ switch, and every subtest that it names must exist.
func TestRulesInDocs(t *testing.T) {
	raw, err := os.ReadFile("../../../docs/protocol.md")
	if err != nil {
		t.Fatal(err)
	}
	text, tests := string(raw), map[string]bool{}
	for _, c := range broken {
		tests[c.name()] = true
		if !strings.Contains(text, "`"+c.bug()+"`") {
			t.Errorf("docs/protocol.md does not name %s: %s", c.bug(), c.scenario)
		}
	}
	for _, named := range regexp.MustCompile(`TestModels/([^$]*)\$`).FindAllStringSubmatch(text, -1) {
		if !tests[named[1]] {
			t.Errorf("docs/protocol.md names the test %s, which does not exist", named[1])
		}
	}
}
