package deploy

import (
	"maps"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"text/template"

	"github.com/prometheus/common/model"

	"github.com/concordat-tx/concordat/test/debian"
)

// scrapeConfig is what we use of prometheus.yml.
type scrapeConfig struct {
	Global struct {
		ScrapeInterval     string `yaml:"scrape_interval"`
		EvaluationInterval string `yaml:"evaluation_interval"`
	}
	RuleFiles []string `yaml:"rule_files"`
	Scrape    []struct {
		Job         string `yaml:"job_name"`
		HonorLabels bool   `yaml:"honor_labels"`
		Static      []struct {
			Targets []string
			Labels  map[string]string
		} `yaml:"static_configs"`
	} `yaml:"scrape_configs"`
}

func readPrometheus(t *testing.T) *scrapeConfig {
	t.Helper()
	cfg := &scrapeConfig{}
	decodeStrictly(t, "docs/deploy/prometheus/prometheus.yml", cfg)
	return cfg
}

// target is the job of a node or participant, and the labels that Prometheus
// gives to what it scrapes there.
func (c *scrapeConfig) target(name string) (job string, labels map[string]string) {
	for _, s := range c.Scrape {
		for _, static := range s.Static {
			if (static.Labels["node"] == name || static.Labels["participant"] == name) && len(static.Targets) == 1 {
				labels = maps.Clone(static.Labels)
				labels["job"], labels["instance"] = s.Job, static.Targets[0]
				return s.Job, labels
			}
		}
	}
	return "", nil
}

// A participant's metrics name it already: without honor_labels Prometheus
// would rename that label.
func checkScrapeConfig(t *testing.T, c catalog) {
	cfg := readPrometheus(t)
	for _, s := range cfg.Scrape {
		for _, static := range s.Static {
			for name, m := range c {
				for label := range static.Labels {
					if m.own[label] && m.by[strings.TrimPrefix(s.Job, "concordat-")] && !s.HonorLabels {
						t.Errorf("job %s gives label %s, which %s has already", s.Job, label, name)
					}
				}
			}
		}
	}
	for _, file := range cfg.RuleFiles {
		if _, err := os.Stat("docs/deploy/prometheus/" + file); err != nil {
			t.Error(err)
		}
	}
}

// rule is a recording rule or an alert of rules.yml.
type rule struct {
	Record, Alert, Expr, For string
	Labels, Annotations      map[string]string
}

// readRules reads the rules. Their recorded metrics may be used in what r reads next.
func readRules(t *testing.T, r *reader) (rules []rule) {
	t.Helper()
	var file struct {
		Groups []struct {
			Name  string
			Rules []rule
		}
	}
	decodeStrictly(t, "docs/deploy/prometheus/rules.yml", &file)
	for _, g := range file.Groups {
		for _, x := range g.Rules {
			if x.Record != "" {
				r.recorded[x.Record] = r.read(x.Expr)
			}
			rules = append(rules, x)
		}
	}
	return rules
}

var (
	alertName     = regexp.MustCompile(`^Concordat[A-Z]\w+$`)
	quotedCommand = regexp.MustCompile(`'concordat ([^']+)'`)
)

// Every expression of the rules is one about metrics that exist, and every alert says
// how bad it is, what it is about, and what to do, by commands that exist.
func checkRules(t *testing.T, c catalog) {
	r := newReader(c)
	seen, alerts, commands := set{}, 0, 0
	for _, x := range readRules(t, r) {
		name := x.Record + x.Alert
		if seen[name] || (x.Record == "") == (x.Alert == "") {
			t.Errorf("%q is there twice, or is not one of record and alert", name)
		}
		seen[name] = true
		if x.Alert == "" {
			continue
		}
		alerts++
		given := r.read(x.Expr)
		severity := x.Labels["severity"]
		if !alertName.MatchString(x.Alert) || severity != "critical" && severity != "warning" || !given["cluster"] || len(x.Annotations) != 3 {
			t.Errorf("%s must have a name that says Concordat, a severity, the label cluster, and three annotations: %+v", name, x)
		}
		if _, err := model.ParseDuration(x.For); x.For != "" && err != nil {
			t.Errorf("%s: %v", name, err)
		}
		for _, what := range []string{"summary", "description", "action"} {
			if text, err := expand(x.Annotations[what], given); err != nil || !strings.HasSuffix(text, ".") || len(text) < 10 {
				t.Errorf("%s: %s is no sentence: %q, %v", name, what, text, err)
			}
		}
		for _, m := range quotedCommand.FindAllStringSubmatch(x.Annotations["action"], -1) {
			commands++
			if err := understood(t, strings.Fields(m[1])); err != nil {
				t.Errorf("%s: %v", name, err)
			}
		}
	}
	for _, what := range r.take() {
		t.Error(what)
	}
	if alerts < 15 || commands < 4 {
		t.Errorf("only %d alerts and %d commands", alerts, commands)
	}
}

// expand is a text as Prometheus would make it, of an alert with these labels.
func expand(text string, given set) (string, error) {
	number := func(float64) string { return "1" }
	t, err := template.New("").Option("missingkey=error").Funcs(template.FuncMap{
		"humanize": number, "humanizeDuration": number, "humanizePercentage": number,
	}).Parse("{{$labels := .Labels}}{{$value := .Value}}" + text)
	if err != nil {
		return "", err
	}
	var b strings.Builder
	err = t.Execute(&b, map[string]any{"Labels": map[string]bool(given), "Value": 1.0})
	return b.String(), err
}

// The alerts come when they should, by Prometheus' own test of rules.
func TestRulesFire(t *testing.T) {
	if err := debian.Need("promtool", "prometheus"); err != nil {
		t.Fatal(err)
	}
	cmd := exec.CommandContext(t.Context(), "promtool", "test", "rules", "rules_test.yml")
	cmd.Dir = "docs/deploy/prometheus"
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
}
