package deploy

import (
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// dashboard is the subset of Grafana's format that the tests use.
type dashboard struct {
	Panels []struct {
		ID                       int
		Type, Title, Description string
		GridPos                  struct{ X, Y, W, H int }
		FieldConfig              struct{ Defaults struct{ Unit string } }
		Targets                  []struct {
			RefID, Expr, LegendFormat string
			Datasource                struct{ UID string }
		}
	}
	Templating struct {
		List []struct {
			Name, Type string
			Query      any
		}
	}
	Annotations struct {
		List []struct{ Name, Expr, TitleFormat string }
	}
}

func readDashboard(t *testing.T) *dashboard {
	t.Helper()
	d := &dashboard{}
	must(t, json.Unmarshal([]byte(readFile(t, "deploy/grafana/concordat.json")), d))
	return d
}

var (
	placeholder = regexp.MustCompile(`{{\s*(\w+)\s*}}`)
	labelValues = regexp.MustCompile(`^label_values\((.+), (\w+)\)$`)
)

// lint substitutes the dashboard's variables, checks expr and its legend, and returns the result's labels.
func (d *dashboard) lint(l *linter, expr, legend string) set {
	expr = strings.ReplaceAll(expr, "$__rate_interval", "1m")
	for _, v := range d.Templating.List {
		expr = strings.ReplaceAll(expr, "$"+v.Name, ".*")
	}
	labels := l.lint(expr)
	for _, m := range placeholder.FindAllStringSubmatch(legend, -1) {
		if !labels[m[1]] {
			l.errorf("the legend uses %s, but the labels are %s", m[1], labels)
		}
	}
	return labels
}

// checkDashboard checks that panels, annotations and variables use existing metrics according to their types.
func checkDashboard(t *testing.T, c catalog) {
	d := readDashboard(t)
	l := newLinter(c)
	readRules(t, l)
	l.drain() // checkRules reports them
	expressions := 0
	for _, p := range d.Panels {
		refs := set{}
		for _, q := range p.Targets {
			expressions++
			d.lint(l, q.Expr, q.LegendFormat)
			if want := unitOf(q.Expr, l.names); p.FieldConfig.Defaults.Unit != want {
				l.errorf("the unit is %s, but %s has unit %s", p.FieldConfig.Defaults.Unit, q.Expr, want)
			}
			if refs[q.RefID] || q.RefID == "" || q.Datasource.UID != "${datasource}" {
				l.errorf("query %q is a duplicate or uses another data source", q.RefID)
			}
			refs[q.RefID] = true
		}
		if row := p.Type == "row"; row != (len(p.Targets) == 0) || !row && p.Description == "" {
			l.errorf("no query or no description")
		}
		for _, item := range l.drain() {
			t.Errorf("panel %q: %s", p.Title, item)
		}
	}
	for _, a := range d.Annotations.List {
		d.lint(l, a.Expr, a.TitleFormat)
	}
	for _, v := range d.Templating.List {
		if v.Type == "datasource" {
			continue
		}
		query, _ := v.Query.(map[string]any)
		m := labelValues.FindStringSubmatch(fmt.Sprint(query["query"]))
		if m == nil || m[2] != v.Name || !d.lint(l, m[1], "")[v.Name] {
			l.errorf("variable %s has an invalid query: %v", v.Name, v.Query)
		}
	}
	for _, item := range l.drain() {
		t.Error(item)
	}
	if expressions < 45 || len(d.Annotations.List) == 0 {
		t.Errorf("only %d expressions", expressions)
	}
}

// unitOf returns the Grafana unit of an expression over the named metrics.
func unitOf(expr string, names []string) string {
	isShare := (strings.Contains(expr, `outcome="ABORT"`) || strings.Contains(expr, `result="`)) && strings.Contains(expr, " / ")
	switch first := names[0]; {
	case first == "process_cpu_seconds_total":
		return "short" // cores
	case strings.Contains(first, "_seconds") && !strings.HasSuffix(first, "_seconds_count"):
		return "s"
	case strings.HasSuffix(first, "_bytes"):
		return "bytes"
	case strings.HasSuffix(first, "_ratio"), isShare:
		return "percentunit"
	case strings.Contains(expr, "rate(") && !strings.Contains(expr, " / "):
		return "ops"
	}
	return "short"
}

// Panels have unique ids, fit in 24 columns and do not overlap.
func TestDashboardLayout(t *testing.T) {
	ids := map[int]bool{}
	taken := map[[2]int]string{}
	for _, p := range readDashboard(t).Panels {
		g := p.GridPos
		if ids[p.ID] || p.Title == "" || g.X < 0 || g.W < 1 || g.H < 1 || g.X+g.W > 24 {
			t.Errorf("panel %q: duplicate id %d, no title, or outside the 24 columns: %+v", p.Title, p.ID, g)
		}
		ids[p.ID] = true
		for cell := range g.W * g.H {
			at := [2]int{g.X + cell%g.W, g.Y + cell/g.W}
			if other, ok := taken[at]; ok {
				t.Fatalf("panels %q and %q overlap", p.Title, other)
			}
			taken[at] = p.Title
		}
	}
}

// The provisioning files match the dashboard path and the Prometheus address in compose.yaml.
func TestGrafanaProvisioning(t *testing.T) {
	source := readFile(t, "deploy/grafana/provisioning/datasources/prometheus.yml")
	boards := readFile(t, "deploy/grafana/provisioning/dashboards/concordat.yml")
	// $__rate_interval depends on timeInterval, which must equal the scrape interval.
	for _, line := range []string{"type: prometheus", "url: http://prometheus:9090", "isDefault: true", "timeInterval: " + readPrometheus(t).Global.ScrapeInterval} {
		if !strings.Contains(source, line) {
			t.Errorf("the source lacks %q:\n%s", line, source)
		}
	}
	f := readCompose(t)
	grafana := f.Services["grafana"]
	path := regexp.MustCompile(`path: (\S+)`).FindStringSubmatch(boards)
	if path == nil || !slices.Contains(grafana.Volumes, "../grafana/concordat.json:"+path[1]+"/concordat.json:ro") ||
		grafana.Environment["GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH"] != path[1]+"/concordat.json" || !strings.HasSuffix(fmt.Sprint(f.Services["prometheus"].Ports), ":9090]") {
		t.Errorf("the dashboard is not at %v in %v, or Prometheus is not on port 9090", path, grafana.Volumes)
	}
}
