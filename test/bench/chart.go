package main

import (
	"fmt"
	"strings"
)

// chart draws the throughput of Concordat beside that of its alternatives, as pairs of bars in SVG.
func (r *results) chart() string {
	bars := []struct{ label, system string }{
		{"Go, PostgreSQL: Concordat", "postgres" + ownDatabases}, {"by hand, no recovery", "postgres" + inSteps},
		{"Go, MariaDB: Concordat", "mariadb" + ownDatabases}, {"by hand, no recovery", "mariadb" + inSteps},
		{"Spring, PostgreSQL: Concordat", withConcordat}, {"Narayana, log on one disk", withNarayana},
	}
	colors := [2]string{"#2563eb", "#9ca3af"}
	const left, longest, rowHeight, gap = 250, 400, 26, 16

	highest := 0.0
	for _, bar := range bars {
		if rate := median(r.at(bar.system, 64, perSecond)); rate > highest {
			highest = rate
		}
	}

	var svg strings.Builder
	svg.WriteString(`<svg xmlns="http://www.w3.org/2000/svg" width="720" height="250" font-family="sans-serif" font-size="14">
<rect width="100%" height="100%" fill="white"/>
<text x="360" y="26" text-anchor="middle" font-weight="bold">Transfers a second between two databases, with 64 clients</text>
`)
	for i, bar := range bars {
		rates := r.at(bar.system, 64, perSecond)
		if len(rates) == 0 {
			continue
		}
		top := 48 + i*rowHeight + i/2*gap
		length := int(longest * median(rates) / highest)
		fmt.Fprintf(&svg, `<text x="%d" y="%d" text-anchor="end">%s</text>`, left-8, top+16, bar.label)
		fmt.Fprintf(&svg, `<rect x="%d" y="%d" width="%d" height="22" fill="%s"/>`, left, top, length, colors[i%2])
		fmt.Fprintf(&svg, `<text x="%d" y="%d">%s</text>`+"\n", left+length+6, top+16, number(median(rates)))
	}
	return svg.String() + "</svg>\n"
}
