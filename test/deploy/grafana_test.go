package deploy

import (
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// dashboard is what we use of Grafana's format.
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
	if err := json.Unmarshal([]byte(readFile(t, "docs/deploy/grafana/concordat.json")), d); err != nil {
		t.Fatal(err)
	}
	return d
}

var (
	placeholder = regexp.MustCompile(`{{\s*(\w+)\s*}}`)
	labelValues = regexp.MustCompile(`^label_values\((.+), (\w+)\)$`)
)

// read reads an expression with values for the dashboard's variables, and a legend made
// of the labels that it gives.
func (d *dashboard) read(r *reader, expr, legend string) set {
	expr = strings.ReplaceAll(expr, "$__rate_interval", "1m")
	for _, v := range d.Templating.List {
		expr = strings.ReplaceAll(expr, "$"+v.Name, ".*")
	}
	given := r.read(expr)
	for _, m := range placeholder.FindAllStringSubmatch(legend, -1) {
		if !given[m[1]] {
			r.flaw("the legend names %s, and the labels are %s", m[1], given)
		}
	}
	return given
}

// Every panel, annotation and variable is about metrics that exist, used as what they are.
func checkDashboard(t *testing.T, c catalog) {
	d, r := readDashboard(t), newReader(c)
	readRules(t, r)
	r.take() // checkRules reports them
	expressions := 0
	for _, p := range d.Panels {
		refs := set{}
		for _, q := range p.Targets {
			expressions++
			d.read(r, q.Expr, q.LegendFormat)
			if want := unitOf(q.Expr, r.names); p.FieldConfig.Defaults.Unit != want {
				r.flaw("the unit is %s, and %s gives %s", p.FieldConfig.Defaults.Unit, q.Expr, want)
			}
			if refs[q.RefID] || q.RefID == "" || q.Datasource.UID != "${datasource}" {
				r.flaw("query %q is there twice or asks another data source", q.RefID)
			}
			refs[q.RefID] = true
		}
		if row := p.Type == "row"; row != (len(p.Targets) == 0) || !row && p.Description == "" {
			r.flaw("it shows nothing, or does not say what")
		}
		for _, what := range r.take() {
			t.Errorf("panel %q: %s", p.Title, what)
		}
	}
	for _, a := range d.Annotations.List {
		d.read(r, a.Expr, a.TitleFormat)
	}
	for _, v := range d.Templating.List {
		if v.Type == "datasource" {
			continue
		}
		query, _ := v.Query.(map[string]any)
		m := labelValues.FindStringSubmatch(fmt.Sprint(query["query"]))
		if m == nil || m[2] != v.Name || !d.read(r, m[1], "")[v.Name] {
			r.flaw("variable %s is filled from %v", v.Name, v.Query)
		}
	}
	for _, what := range r.take() {
		t.Error(what)
	}
	if expressions < 60 || len(d.Annotations.List) == 0 {
		t.Errorf("only %d expressions", expressions)
	}
}

// unitOf is what an expression over these metrics must be shown in.
func unitOf(expr string, names []string) string {
	switch first := names[0]; {
	case first == "process_cpu_seconds_total":
		return "short" // cores
	case strings.Contains(first, "_seconds") && !strings.HasSuffix(first, "_seconds_count"):
		return "s"
	case strings.HasSuffix(first, "_bytes"):
		return "bytes"
	case strings.HasSuffix(first, "_ratio"), strings.Contains(expr, "outcome=\"ABORT\"") && strings.Contains(expr, " / "):
		return "percentunit"
	case strings.Contains(expr, "rate(") && !strings.Contains(expr, " / "):
		return "ops"
	}
	return "short"
}

// Panels lie side by side within 24 columns, each with an id of its own.
func TestDashboardLayout(t *testing.T) {
	ids, taken := map[int]bool{}, map[[2]int]string{}
	for _, p := range readDashboard(t).Panels {
		g := p.GridPos
		if ids[p.ID] || p.Title == "" || g.X < 0 || g.W < 1 || g.H < 1 || g.X+g.W > 24 {
			t.Errorf("panel %q: its id %d is there twice, it has no title, or it is not within 24 columns: %+v", p.Title, p.ID, g)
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

// Grafana of compose.yaml finds the dashboard and Prometheus where its provisioning says.
func TestGrafanaProvisioning(t *testing.T) {
	source := readFile(t, "docs/deploy/grafana/provisioning/datasources/prometheus.yml")
	boards := readFile(t, "docs/deploy/grafana/provisioning/dashboards/concordat.yml")
	// $__rate_interval is made for the interval of scrapes.
	for _, line := range []string{"type: prometheus", "url: http://prometheus:9090", "isDefault: true", "timeInterval: " + readPrometheus(t).Global.ScrapeInterval} {
		if !strings.Contains(source, line) {
			t.Errorf("the source lacks %q:\n%s", line, source)
		}
	}
	f := readCompose(t)
	grafana, path := f.Services["grafana"], regexp.MustCompile(`path: (\S+)`).FindStringSubmatch(boards)
	if path == nil || !slices.Contains(grafana.Volumes, "../grafana/concordat.json:"+path[1]+"/concordat.json:ro") ||
		grafana.Environment["GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH"] != path[1]+"/concordat.json" || !strings.HasSuffix(fmt.Sprint(f.Services["prometheus"].Ports), ":9090]") {
		t.Errorf("the dashboard is not at %v in %v, or Prometheus not at its port", path, grafana.Volumes)
	}
}
