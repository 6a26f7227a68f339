package deploy

import (
	"maps"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
)

// alertConstants has the files that declare the names of alerts: those of every node, and those of the leader.
var alertConstants = map[string]*regexp.Regexp{
	"node/*.go": regexp.MustCompile(`(?m)^(?:\t|const )[aA]lert[A-Z]\w* += "(\w+)"`),
	"node/internal/coordinator/alert/names.go": regexp.MustCompile(`(?m)^\t\w+ += "(\w+)"`),
}

// nodeAlerts returns the names of the alerts that a node can raise.
func nodeAlerts(t *testing.T) set {
	names := set{}
	for files, constant := range alertConstants {
		paths, err := filepath.Glob(files)
		must(t, err)
		for _, path := range paths {
			for _, m := range constant.FindAllStringSubmatch(readFile(t, path), -1) {
				names[m[1]] = true
			}
		}
	}
	return names
}

// checkAlertKinds requires that a running node exports exactly the alerts that nodeAlerts finds.
func checkAlertKinds(t *testing.T, c catalog) {
	if exported, declared := c["concordat_alerts"].labels["kind"], nodeAlerts(t); !maps.Equal(exported, declared) {
		t.Errorf("concordat_alerts has the kinds %s, but the code declares %s", exported, declared)
	}
}

// A rule must select each alert by its name, so that whoever adds an alert chooses its severity.
func TestEveryAlertHasARule(t *testing.T) {
	t.Parallel()
	missing := nodeAlerts(t)
	if len(missing) == 0 {
		t.Fatal("found no alerts in the code")
	}
	for _, r := range readRules(t, newLinter(catalog{})) {
		expr, err := parser.NewParser(parser.Options{}).ParseExpr(r.Expr)
		must(t, err)
		for _, selector := range parser.ExtractSelectors(expr) {
			selected := map[string]string{}
			for _, m := range selector {
				if m.Type == labels.MatchEqual || m.Type == labels.MatchRegexp {
					selected[m.Name] = m.Value
				}
			}
			if r.Alert != "" && selected["__name__"] == "concordat_app_failing" { // this alert has a gauge of its own, with the names
				delete(missing, "failing_transactions")
			}
			if r.Alert != "" && selected["__name__"] == "concordat_alerts" {
				for kind := range strings.SplitSeq(selected["kind"], "|") {
					delete(missing, kind)
				}
			}
		}
	}
	if len(missing) > 0 {
		t.Errorf("no rule in deploy/prometheus/rules.yml selects these kinds of concordat_alerts: %s", missing)
	}
}
