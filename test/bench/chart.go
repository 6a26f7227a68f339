package main

import (
	"fmt"
	"math"
	"slices"
	"strings"
)

// chart is a bar chart of the medians of one figure.
type chart struct {
	file, experiments string
	title, subtitle   string
	figure            string
	groups            []barGroup
}

type barGroup struct {
	title, condition string
	suffix           string // of the names of its systems
	bars             []bar
}

type bar struct{ label, system string }

var (
	springBars   = []bar{{"Concordat", withConcordat}, {"Narayana, file store", withFileStore}, {"Narayana, JDBC store", withJDBCStore}}
	networkBars  = []bar{{"Concordat", withConcordat}, {"Narayana, replicated", withReplicatedStore}, {"Narayana, JDBC, tuned", withTunedJDBCStore}, {"Narayana, JDBC", withJDBCStore}, {"Narayana, file, tuned", withTunedFileStore}}
	databaseBars = []bar{{"PostgreSQL", "postgres"}, {"MariaDB", "mariadb"}, {"MySQL", "mysql"}}
)

var charts = []chart{
	{
		file: "images/performance-latency.svg", experiments: "network", figure: p50,
		title: "Latency over a network, two databases", subtitle: "Milliseconds, one client. Lower is better.",
		groups: []barGroup{{"1 ms round trip", nearTwoDatabases, "", networkBars}, {"5 ms round trip", farTwoDatabases, "", networkBars}},
	},
	{
		file: "images/performance-throughput.svg", experiments: "spring", figure: perSecond,
		title: "CPU-bound throughput, no network", subtitle: "Commits per second, 16 clients. Higher is better.",
		groups: []barGroup{
			{"Two databases", clients(usualCallers), "", springBars},
			{"With ten reads in each", clients(usualCallers), withReads, springBars},
		},
	},
	{
		file: "images/performance-branch.svg", experiments: "branch", figure: timesReference,
		title: "Database CPU per branch", subtitle: "As a multiple of the alternative. Lower is better.",
		groups: []barGroup{
			{"One UPDATE, against hand-written 2PC", withoutCluster, plainBranch, databaseBars},
			{"One SELECT, against a local transaction", withoutCluster, readOnlyBranch, databaseBars},
		},
	},
}

// chartFrame is narrow enough for a phone, or for two charts side by side. It has a background of its own, because the
// theme of a site may differ from the color scheme that its images see.
const chartFrame = `<svg xmlns="http://www.w3.org/2000/svg" width="336" height="304" viewBox="0 0 336 304" font-family="Helvetica, Arial, sans-serif" font-size="12">
<style>
text { fill: #1f2328 } .card { fill: #ffffff; stroke: #8c959f } .concordat { fill: #3b82f6 } .other { fill: #8c959f }
@media (prefers-color-scheme: dark) { text { fill: #e6edf3 } .card { fill: #161b22 } }
</style>
<rect class="card" x="0.5" y="0.5" width="335" height="303" rx="6"/>
<text x="12" y="26" font-size="15" font-weight="bold">%s</text>
<text x="12" y="44">%s</text>
%s</svg>
`

// draw returns the chart as SVG. All its bars have one scale, which starts at zero.
func (c chart) draw(r *results) string {
	const top, groupHeight, rowHeight, left, longestBar = 70, 120, 20, 150, 142
	value := func(g barGroup, b bar) float64 { return median(r.values(b.system+g.suffix, g.condition, c.figure)) }

	highest := 0.0
	for _, g := range c.groups {
		for _, b := range g.bars {
			if v := value(g, b); v > highest {
				highest = v
			}
		}
	}

	var svg strings.Builder
	for i, g := range c.groups {
		y := top + i*groupHeight
		fmt.Fprintf(&svg, `<text x="12" y="%d" font-weight="bold">%s</text>`+"\n", y, g.title)
		for _, b := range g.bars {
			class := "concordat"
			length := 0
			text := "not measured"
			if strings.Contains(b.system, "narayana") {
				class = "other"
			}
			if v := value(g, b); !math.IsNaN(v) {
				length = int(longestBar * v / highest)
				text = number(v)
			}

			y += rowHeight
			fmt.Fprintf(&svg, `<text x="12" y="%d">%s</text>`, y, b.label)
			fmt.Fprintf(&svg, `<rect class="%s" x="%d" y="%d" width="%d" height="16"/>`, class, left, y-12, length)
			fmt.Fprintf(&svg, `<text x="%d" y="%d">%s</text>`+"\n", left+length+5, y, text)
		}
	}
	return fmt.Sprintf(chartFrame, c.title, c.subtitle, svg.String())
}

const overloadChart = "images/performance-overload.svg"

// drawOverload returns a line chart of the committed against the offered load. Both axes start at zero.
func drawOverload(r *results) string {
	const left, bottom, width, height = 24, 232, 284, 150
	lines := []struct{ label, system, class, color string }{
		{"Concordat", withConcordat, "concordat", "#3b82f6"}, {"Narayana, JDBC store", withJDBCStore, "other", "#8c959f"},
	}
	committed := func(system string, factor float64) float64 {
		return median(r.values(system, timesCapacity(factor), commitRate))
	}
	xOf := func(factor float64) float64 { return left + width*factor/slices.Max(offeredLoads) }

	var svg strings.Builder
	highest := 0.0
	for _, factor := range offeredLoads {
		highest = max(highest, committed(withConcordat, factor), committed(withJDBCStore, factor))
		fmt.Fprintf(&svg, `<text x="%.0f" y="%d" text-anchor="middle">%g</text>`+"\n", xOf(factor), bottom+16, factor)
	}
	fmt.Fprintf(&svg, `<path d="M%d %dV%dh%d" fill="none" stroke="#8c959f"/>`+"\n", left, bottom-height, bottom, width)
	fmt.Fprintf(&svg, `<text x="168" y="%d" text-anchor="middle">Offered load, in multiples of each system's capacity</text>`+"\n", bottom+34)

	for i, line := range lines {
		points := ""
		for _, factor := range offeredLoads {
			value := committed(line.system, factor)
			x, y := xOf(factor), bottom-height*value/highest
			points += fmt.Sprintf("%.0f,%.0f ", x, y)
			fmt.Fprintf(&svg, `<circle class="%s" cx="%.0f" cy="%.0f" r="3"/>`, line.class, x, y)
			fmt.Fprintf(&svg, `<text x="%.0f" y="%.0f" text-anchor="end">%s</text>`+"\n", x, y-7, number(value))
		}
		fmt.Fprintf(&svg, `<polyline points="%s" fill="none" stroke="%s" stroke-width="2"/>`+"\n", points, line.color)
		fmt.Fprintf(&svg, `<circle class="%s" cx="%d" cy="285" r="4"/><text x="%d" y="289">%s</text>`+"\n", line.class, 56+100*i, 66+100*i, line.label)
	}
	return fmt.Sprintf(chartFrame, "Throughput under overload", "Commits per second, CPU-bound. Higher is better.", svg.String())
}
