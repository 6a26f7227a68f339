package main

import (
	"fmt"
	"strings"
)

// chart draws the throughput of Concordat beside that of its alternatives, as groups of bars in SVG.
func (r *results) chart() string {
	bars := []struct{ label, system string }{
		{"Go, PostgreSQL: Concordat", "postgres" + ownDatabases}, {"by hand, no recovery", "postgres" + inSteps},
		{"Go, MariaDB: Concordat", "mariadb" + ownDatabases}, {"by hand, no recovery", "mariadb" + inSteps},
		{"Spring, PostgreSQL: Concordat", withConcordat}, {"Narayana, JDBC store", withJDBCStore}, {"Narayana, file store", withFileStore},
	}
	const left, longest, rowHeight, gap = 250, 400, 26, 16

	highest := 0.0
	for _, bar := range bars {
		if rate := median(r.at(bar.system, usualCallers, perSecond)); rate > highest {
			highest = rate
		}
	}

	var svg strings.Builder
	svg.WriteString(`<svg xmlns="http://www.w3.org/2000/svg" width="720" height="276" font-family="sans-serif" font-size="14">
<rect width="100%" height="100%" fill="white"/>
<text x="360" y="26" text-anchor="middle" font-weight="bold">Transfers a second between two databases, with 16 clients</text>
`)
	top := 6
	for _, bar := range bars {
		color := "#9ca3af"
		if top += rowHeight; strings.HasSuffix(bar.label, "Concordat") { // it begins a group
			top, color = top+gap, "#2563eb"
		}
		rates := r.at(bar.system, usualCallers, perSecond)
		length := int(longest * median(rates) / highest)
		fmt.Fprintf(&svg, `<text x="%d" y="%d" text-anchor="end">%s</text>`, left-8, top+16, bar.label)
		fmt.Fprintf(&svg, `<rect x="%d" y="%d" width="%d" height="22" fill="%s"/>`, left, top, length, color)
		fmt.Fprintf(&svg, `<text x="%d" y="%d">%s</text>`+"\n", left+length+6, top+16, number(median(rates)))
	}
	return svg.String() + "</svg>\n"
}
