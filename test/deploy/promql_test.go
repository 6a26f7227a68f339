package deploy

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql/parser"
)

// linter checks PromQL expressions against a catalog of metrics.
type linter struct {
	metrics  catalog
	recorded map[string]set // the labels of recording rules, by name
	problems []string
	names    []string // the metrics in the last expression, in order
}

func newLinter(metrics catalog) *linter { return &linter{metrics: metrics, recorded: map[string]set{}} }

func (l *linter) errorf(format string, args ...any) {
	l.problems = append(l.problems, fmt.Sprintf(format, args...))
}

// drain returns the problems found so far and clears them.
func (l *linter) drain() (problems []string) {
	problems = l.problems
	l.problems = nil
	return problems
}

// The allowed functions, by the metric type that they accept.
var (
	counterFuncs = setOf("rate", "irate", "increase", "resets")
	gaugeFuncs   = setOf("delta", "idelta", "deriv", "predict_linear")
	otherFuncs   = setOf("changes", "max_over_time", "min_over_time", "avg_over_time", "clamp_min", "clamp_max", "abs", "time", "histogram_quantile", "label_join")
)

// lint checks an expression and returns the labels of its result.
func (l *linter) lint(text string) set {
	l.names = nil
	e, err := parser.NewParser(parser.Options{}).ParseExpr(text)
	if err != nil {
		l.errorf("%v", err)
		return set{}
	}
	labels := l.labels(e, "")
	if labels["le"] {
		l.errorf("buckets are not aggregated")
	}
	return labels
}

// labels returns the labels of e. function names the enclosing function, if any.
func (l *linter) labels(e parser.Expr, function string) set {
	switch e := e.(type) {
	case *parser.VectorSelector:
		return l.selector(e, function)
	case *parser.MatrixSelector:
		return l.labels(e.VectorSelector, function)
	case *parser.SubqueryExpr:
		return l.labels(e.Expr, function)
	case *parser.ParenExpr:
		return l.labels(e.Expr, function)
	case *parser.UnaryExpr:
		return l.labels(e.Expr, function)
	case *parser.Call:
		return l.call(e)
	case *parser.AggregateExpr:
		inner := l.labels(e.Expr, function)
		for _, name := range e.Grouping {
			if !inner[name] {
				l.errorf("%s: the operand has no label %s, only %s", e, name, inner)
			}
		}
		if !e.Without {
			return setOf(e.Grouping...)
		}
		maps.DeleteFunc(inner, func(name string, _ bool) bool { return setOf(e.Grouping...)[name] })
		return inner
	case *parser.BinaryExpr:
		return l.binary(e, function)
	case *parser.NumberLiteral, *parser.StringLiteral:
		return set{}
	}
	l.errorf("%s: unsupported expression", e)
	return set{}
}

func (l *linter) call(e *parser.Call) set {
	labels := set{}
	name := e.Func.Name
	if !counterFuncs[name] && !gaugeFuncs[name] && !otherFuncs[name] {
		l.errorf("unsupported function %s", name)
	}
	for _, arg := range e.Args {
		if t := arg.Type(); t == parser.ValueTypeVector || t == parser.ValueTypeMatrix {
			labels = l.labels(arg, name)
		}
	}
	if name == "histogram_quantile" {
		if !labels["le"] {
			l.errorf("%s: the buckets are missing", e)
		}
		delete(labels, "le")
	}
	if name == "label_join" {
		labels[e.Args[1].(*parser.StringLiteral).Val] = true
	}
	return labels
}

func (l *linter) binary(e *parser.BinaryExpr, function string) set {
	left := l.labels(e.LHS, function)
	right := l.labels(e.RHS, function)
	m := e.VectorMatching
	if m == nil { // a number on one side
		maps.Copy(left, right)
		return left
	}
	for _, name := range m.MatchingLabels {
		if !left[name] || !right[name] {
			l.errorf("%s: one side lacks label %s", e, name)
		}
	}
	switch {
	case m.Card == parser.CardOneToMany:
		return right
	case m.Card == parser.CardOneToOne && m.On:
		return setOf(m.MatchingLabels...)
	case m.Card == parser.CardOneToOne && len(m.MatchingLabels) == 0 && !maps.Equal(left, right):
		l.errorf("%s: its sides never match: %s and %s", e, left, right)
	}
	return left
}

// alternatives matches a label matcher that is a list of literal values.
var alternatives = regexp.MustCompile(`^[\w/.-]+(\|[\w/.-]+)*$`)

func (l *linter) selector(e *parser.VectorSelector, function string) set {
	l.names = append(l.names, e.Name)
	if e.Name == "ALERTS" { // Prometheus's own; TestAlertsOutliveTheirLeader checks these selectors
		return setOf("cluster", "participant", "caller", "name")
	}
	if e.Name == "kube_statefulset_replicas" { // of kube-state-metrics
		return setOf("namespace", "statefulset")
	}
	if labels, ok := l.recorded[e.Name]; ok {
		if function != "" {
			l.errorf("%s is a recording rule and needs no function", e.Name)
		}
		return maps.Clone(labels)
	}
	m := l.metrics[e.Name]
	kind := ""
	if m != nil {
		kind = m.kind
	}
	for _, part := range []string{"_bucket", "_sum", "_count"} { // a histogram has no samples of its own name
		if h := l.metrics[strings.TrimSuffix(e.Name, part)]; m == nil && h != nil && (h.kind == "histogram" || h.kind == "summary" && part != "_bucket") {
			m = h
			kind = "counter"
		}
	}
	switch {
	case m == nil:
		l.errorf("unknown metric %s", e.Name)
		return set{}
	case kind == "histogram":
		l.errorf("%s is a histogram: it has buckets, a sum and a count", e.Name)
	case kind == "counter" && !counterFuncs[function]:
		l.errorf("%s is a counter: use its rate", e.Name)
	case kind != "counter" && counterFuncs[function]:
		l.errorf("%s is a gauge: it may fall", e.Name)
	case function == "histogram_quantile":
		l.errorf("%s: buckets are counters", e.Name)
	}
	labels := setOf(slices.Collect(maps.Keys(m.labels))...)
	for _, matcher := range e.LabelMatchers {
		values := strings.Split(matcher.Value, "|")
		if matcher.Name != model.MetricNameLabel && !labels[matcher.Name] {
			l.errorf("%s has no label %s", e.Name, matcher.Name)
		} else if matcher.Name == model.MetricNameLabel || !alternatives.MatchString(matcher.Value) {
			continue
		}
		for _, value := range values {
			if !m.labels[matcher.Name][value] {
				l.errorf("%s: %s is never %s", e.Name, matcher.Name, value)
			}
		}
	}
	if strings.HasSuffix(e.Name, "_bucket") {
		labels["le"] = true
	}
	return labels
}

func TestLinter(t *testing.T) {
	c := catalog{}
	c.family("up", "gauge", "").addLabels(map[string]string{"job": "concordat-node", "cluster": "demo", "node": "n1"})
	for name, kind := range map[string]string{"c_total": "counter", "g": "gauge", "h_seconds": "histogram"} {
		c.family(name, kind, "").addLabels(map[string]string{"cluster": "demo", "node": "n1"})
	}
	for expr, want := range map[string]string{
		`sum by (cluster) (rate(c_total{node="n1"}[5m])) / sum by (cluster) (rate(h_seconds_count[5m])) > 0.5`: "",
		`histogram_quantile(0.9, sum by (node, le) (rate(h_seconds_bucket[5m])))`:                              "",
		`max by (cluster) (g) - on (cluster) group_right () g`:                                                 "",
		`sum by (`:                             "parse error",
		`g_total`:                              "unknown metric",
		`g{peer="n1"}`:                         "no label peer",
		`g{node=~"n1|n7"}`:                     "is never n7",
		`up{job="nodes"}`:                      "is never nodes",
		`sum by (peer) (g)`:                    "no label peer",
		`sum by (node) (sum by (cluster) (g))`: "no label node",
		`sum(c_total)`:                         "use its rate",
		`rate(g[5m])`:                          "may fall",
		`deriv(c_total[5m])`:                   "use its rate",
		`rate(h_seconds[5m])`:                  "is a histogram",
		`histogram_quantile(0.9, g)`:           "buckets",
		`histogram_quantile(0.9, sum by (node) (rate(h_seconds_bucket[5m])))`: "buckets are missing",
		`rate(h_seconds_bucket[5m])`:                                          "not aggregated",
		`sum by (cluster) (g) / sum by (node) (g)`:                            "never match",
		`g / on (peer) g`:               "label peer",
		`holt_winters(g[5m], 0.5, 0.5)`: "holt_winters",
	} {
		l := newLinter(c)
		l.lint(expr)
		if all := strings.Join(l.problems, "\n"); want == "" && all != "" || !strings.Contains(all, want) {
			t.Errorf("%s: found %q, want %q", expr, all, want)
		}
	}
}
