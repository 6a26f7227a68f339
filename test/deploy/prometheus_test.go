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

	"github.com/concordat-tx/concordat/test/support/skip"
)

// scrapeConfig is the subset of prometheus.yml that the tests use.
type scrapeConfig struct {
	Global struct {
		ScrapeInterval     string `yaml:"scrape_interval"`
		EvaluationInterval string `yaml:"evaluation_interval"`
	}
	RuleFiles []string `yaml:"rule_files"`
	Scrape    []struct {
		Job         string `yaml:"job_name"`
		Scheme      string
		TLS         map[string]string `yaml:"tls_config"`
		HonorLabels bool              `yaml:"honor_labels"`
		Static      []struct {
			Targets []string
			Labels  map[string]string
		} `yaml:"static_configs"`
	} `yaml:"scrape_configs"`
}

func readPrometheus(t testing.TB) *scrapeConfig {
	t.Helper()
	cfg := &scrapeConfig{}
	decodeStrictly(t, "deploy/prometheus/prometheus.yml", cfg)
	return cfg
}

// target returns the job and the target labels of a node or participant.
func (c *scrapeConfig) target(name string) (job string, labels map[string]string) {
	for _, s := range c.Scrape {
		for _, static := range s.Static {
			if static.Labels["node"] == name || static.Labels["participant"] == name {
				labels = maps.Clone(static.Labels)
				labels["job"] = s.Job
				labels["instance"] = name
				return s.Job, labels
			}
		}
	}
	return "", nil
}

// checkScrapeConfig requires honor_labels where a target label collides with a metric's own label.
func checkScrapeConfig(t *testing.T, c catalog) {
	cfg := readPrometheus(t)
	for _, s := range cfg.Scrape {
		for _, static := range s.Static {
			for name, m := range c {
				for label := range static.Labels {
					if m.own[label] && m.roles[strings.TrimPrefix(s.Job, "concordat-")] && !s.HonorLabels {
						t.Errorf("job %s adds label %s, which %s has already", s.Job, label, name)
					}
				}
			}
		}
	}
	for _, file := range cfg.RuleFiles {
		if _, err := os.Stat("deploy/prometheus/" + file); err != nil {
			t.Error(err)
		}
	}
}

// rule is a recording rule or an alert of rules.yml.
type rule struct {
	Record, Alert, Expr, For string
	Labels, Annotations      map[string]string
}

// readRules returns the rules and registers their recorded metrics with l.
func readRules(t *testing.T, l *linter) (rules []rule) {
	t.Helper()
	var file struct {
		Groups []struct {
			Name  string
			Rules []rule
		}
	}
	decodeStrictly(t, "deploy/prometheus/rules.yml", &file)
	for _, g := range file.Groups {
		for _, x := range g.Rules {
			if x.Record != "" {
				l.recorded[x.Record] = l.lint(x.Expr)
			}
			rules = append(rules, x)
		}
	}
	return rules
}

var (
	alertName     = regexp.MustCompile(`^concordat_[a-z_]+$`)
	quotedCommand = regexp.MustCompile(`'concordat ([^']+)'`)
)

// checkRules checks that the rules use existing metrics, and that every alert has a severity and complete
// annotations that mention only valid commands.
func checkRules(t *testing.T, c catalog) {
	l := newLinter(c)
	seen := set{}
	alerts := 0
	commands := 0
	for _, x := range readRules(t, l) {
		name := x.Record + x.Alert
		if seen[name] || (x.Record == "") == (x.Alert == "") {
			t.Errorf("%q is a duplicate, or does not set exactly one of record and alert", name)
		}
		seen[name] = true
		if x.Alert == "" {
			continue
		}
		alerts++
		labels := l.lint(x.Expr)
		severity := x.Labels["severity"]
		if !alertName.MatchString(x.Alert) || severity != "critical" && severity != "warning" || !labels["cluster"] || len(x.Annotations) != 4 {
			t.Errorf("%s must have the prefix concordat_, a severity, the label cluster, and four annotations: %+v", name, x)
		}
		if _, err := model.ParseDuration(x.For); x.For != "" && err != nil {
			t.Errorf("%s: %v", name, err)
		}
		for _, item := range []string{"summary", "description", "action"} {
			if text, err := expand(x.Annotations[item], labels); err != nil || !strings.HasSuffix(text, ".") || len(text) < 10 {
				t.Errorf("%s: %s is not a sentence: %q, %v", name, item, text, err)
			}
		}
		for _, m := range quotedCommand.FindAllStringSubmatch(x.Annotations["action"], -1) {
			commands++
			if err := checkCommand(t, strings.Fields(m[1])); err != nil {
				t.Errorf("%s: %v", name, err)
			}
		}
	}
	for _, item := range l.drain() {
		t.Error(item)
	}
	if alerts < 15 || commands < 4 {
		t.Errorf("only %d alerts and %d commands", alerts, commands)
	}
}

// expand expands an annotation template as Prometheus would. It fails on an unknown label.
func expand(text string, labels set) (string, error) {
	number := func(float64) string { return "1" }
	t, err := template.New("").Option("missingkey=error").Funcs(template.FuncMap{
		"humanize": number, "humanizeDuration": number, "humanizePercentage": number,
	}).Parse("{{$labels := .Labels}}{{$value := .Value}}" + text)
	if err != nil {
		return "", err
	}
	var b strings.Builder
	err = t.Execute(&b, map[string]any{"Labels": map[string]bool(labels), "Value": 1.0})
	return b.String(), err
}

func TestRulesFire(t *testing.T) {
	t.Parallel()
	must(t, skip.NeedsProgram("promtool", "prometheus"))
	cmd := exec.CommandContext(t.Context(), "promtool", "test", "rules", "rules_test.yml")
	cmd.Dir = "deploy/prometheus"
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
}
