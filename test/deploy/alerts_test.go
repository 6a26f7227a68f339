package deploy

import (
	"maps"
	"path/filepath"
	"regexp"
	"slices"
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

// alertOfGauge has the alerts with a gauge of their own, whose labels name the application.
var alertOfGauge = map[string]string{"concordat_app_failing": "failing_transactions", "concordat_app_outage": "outage"}

// A new leader starts without its predecessor's memory, so a rule that reads it must keep its own alert firing meanwhile.
func TestAlertsOutliveTheirLeader(t *testing.T) {
	t.Parallel()
	ofLeader := []string{`kind="impaired"`, `kind="join"`, "concordat_id_protection_shortened_seconds"}
	const names = "node/internal/coordinator/alert/names.go"
	for _, m := range alertConstants[names].FindAllStringSubmatch(readFile(t, names), -1) {
		ofLeader = append(ofLeader, `kind="`+m[1]+`"`)
	}
	for _, m := range regexp.MustCompile("(?m)^\\| `(\\w+)` \\| gauge .*Leader only").FindAllStringSubmatch(readFile(t, "docs/reference/metrics.md"), -1) {
		ofLeader = append(ofLeader, m[1])
	}

	held := 0
	for _, r := range readRules(t, newLinter(catalog{})) {
		readsLeader := slices.ContainsFunc(ofLeader, func(text string) bool { return strings.Contains(r.Expr, text) })
		grouping := regexp.MustCompile(`by \([^)]*\)`).FindString(r.Expr)
		hold := "or max " + grouping + ` (ALERTS{alertname="` + r.Alert + `", alertstate="firing"}) and on (cluster) concordat:alerts_incomplete`
		if isHeld := strings.HasSuffix(r.Expr, hold); isHeld != readsLeader {
			t.Errorf("%s must end with this if, and only if, it reads the leader's memory: %s", r.Alert, hold)
		} else if isHeld {
			held++
		}
	}
	if held == 0 {
		t.Error("no rule reads the leader's memory")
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
			if r.Alert != "" {
				delete(missing, alertOfGauge[selected["__name__"]])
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
