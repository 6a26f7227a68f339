package main

import (
	"fmt"
	"math"
	"strings"
)

// chart is a bar chart of the medians of one figure.
type chart struct {
	file            string
	title, subtitle string
	figure          string
	groups          []barGroup
}

type barGroup struct {
	title, condition string
	suffix           string // of the names of its systems
	bars             []bar
}

type bar struct{ label, system string }

var (
	springBars   = []bar{{"Concordat", withJava}, {withReplicatedLog, withReplicatedLog}, {withDatabaseLog, withDatabaseLog}, {withFileLog, withFileLog}}
	serviceBars  = []bar{{withServices, withServices}, {withSeataXA, withSeataXA}, {withSeataAT, withSeataAT}}
	databaseBars = []bar{{"PostgreSQL", "PostgreSQL"}, {"MariaDB", "MariaDB"}, {"MySQL", "MySQL"}}
)

var charts = []chart{
	{
		file: "docs/images/performance-services.svg", figure: perSecond,
		title: "A checkout through two services", subtitle: "Commits per second, 16 clients. Higher is better.",
		groups: []barGroup{
			{"1 ms round trip", throughServices(roundTrips[0]), "", serviceBars},
			{"5 ms round trip", throughServices(roundTrips[1]), "", serviceBars},
			{"CPU-bound, no network", throughServices(0), "", serviceBars},
		},
	},
	{
		file: "docs/images/performance-latency.svg", figure: p50,
		title: "Latency of a checkout over a network", subtitle: "Milliseconds, 4 clients. Lower is better.",
		groups: []barGroup{
			{"1 ms round trip", over(string(checkout), roundTrips[0]), "", springBars},
			{"5 ms round trip", over(string(checkout), roundTrips[1]), "", springBars},
		},
	},
	{
		file: "docs/images/performance-throughput.svg", figure: perSecond,
		title: "CPU-bound throughput, no network", subtitle: "Commits per second, 16 clients. Higher is better.",
		groups: []barGroup{{"Checkout", string(checkout), "", springBars}, {"Transfer", string(transfer), "", springBars}},
	},
	{
		file: "docs/images/performance-branch.svg", figure: timesReference,
		title: "Database CPU per branch", subtitle: "As a multiple of the alternative. Lower is better.",
		groups: []barGroup{
			{"One UPDATE, against hand-written 2PC", withoutCluster, plainBranch, databaseBars},
			{"One SELECT, against a local transaction", withoutCluster, readOnlyBranch, databaseBars},
		},
	},
}

// chartFrame is narrow enough for a phone, or for two charts side by side. It has a background of its own, because the
// theme of a site may differ from the color scheme that its images see.
const chartFrame = `<svg xmlns="http://www.w3.org/2000/svg" width="336" height="%[1]d" viewBox="0 0 336 %[1]d" font-family="Helvetica, Arial, sans-serif" font-size="12">
<style>
text { fill: #1f2328 } .card { fill: #ffffff; stroke: #8c959f } .concordat { fill: #3b82f6 } .other { fill: #8c959f }
@media (prefers-color-scheme: dark) { text { fill: #e6edf3 } .card { fill: #161b22 } }
</style>
<rect class="card" x="0.5" y="0.5" width="335" height="%d" rx="6"/>
<text x="12" y="26" font-size="15" font-weight="bold">%s</text>
<text x="12" y="44">%s</text>
%s</svg>
`

// draw returns the chart as SVG. All its bars have one scale, which starts at zero.
func (c chart) draw(r *results) string {
	const top, gap, rowHeight, left, longestBar = 70, 40, 20, 156, 132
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
	y := top - gap
	for _, g := range c.groups {
		y += gap
		fmt.Fprintf(&svg, `<text x="12" y="%d" font-weight="bold">%s</text>`+"\n", y, g.title)
		for _, b := range g.bars {
			class := "concordat"
			length := 0
			text := "not measured"
			if strings.Contains(b.system, "Narayana") || strings.Contains(b.system, "Seata") {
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
	height := y + gap - 6
	return fmt.Sprintf(chartFrame, height, height-1, c.title, c.subtitle, svg.String())
}
