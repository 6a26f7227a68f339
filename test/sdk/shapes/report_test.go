//go:build soak

package shapes

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/concordat-tx/concordat/test/sdk/harness"
)

const (
	page    = "docs/reference/benchmarks.md"
	columns = "n\tapplication ms\tserver ms\tround trips\tpeak MB\tratio\tworst round"
)

// cells formats a size. Each arrow leads from the control to the transaction.
func (p *pair) cells() string {
	both := func(digits int, control, library []float64) string {
		return fmt.Sprintf("%.*f → %.*f", digits, median(control), digits, median(library))
	}
	return fmt.Sprintf("%d\t%s\t%s\t%s\t%s\t%.2f\t%.2f", p.n,
		both(1, p.control.appCPU, p.library.appCPU), both(1, p.control.serverCPU, p.library.serverCPU),
		both(0, p.control.trips, p.library.trips), both(0, p.control.memory, p.library.memory), p.ratio(), slices.Max(p.ratios()))
}

func aligned(lines []string) string {
	var text strings.Builder
	w := tabwriter.NewWriter(&text, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, strings.Join(lines, "\n"))
	_ = w.Flush() // a Builder does not fail
	return text.String()
}

// details has all figures of one application.
func details(all []comparison) string {
	lines := []string{"shape\t" + columns + "\tgrowth of CPU"}
	for _, c := range all {
		control, _ := c.growth(false)
		library, _ := c.growth(true)
		lines = append(lines, c.shape.name+"\t"+c.usual.cells()+"\t", fmt.Sprintf("\t%s\t%.1f → %.1f", c.tenfold.cells(), control, library))
	}
	return aligned(lines)
}

func worstRatios(all []comparison, count int) string {
	sorted := slices.SortedFunc(slices.Values(all), func(a, b comparison) int { return cmp.Compare(b.worse().ratio(), a.worse().ratio()) })
	lines := []string{"request\t" + columns}
	for _, c := range sorted[:min(count, len(sorted))] {
		lines = append(lines, c.String()+"\t"+c.worse().cells())
	}
	return aligned(lines)
}

// overview is a Markdown table with a row for each shape, and a column for each application. A cell has a ratio for each server.
func overview(all []comparison) string {
	var rows, names []string
	cells := map[[2]string][]string{}
	for _, c := range all {
		row := fmt.Sprintf("%s | %d", c.shape.name, c.judged()[0].n)
		if !slices.Contains(rows, row) {
			rows = append(rows, row)
		}
		if !slices.Contains(names, c.application) {
			names = append(names, c.application)
		}

		key := [2]string{row, c.application}
		for len(cells[key]) < slices.Index(strings.Split(*databases, ","), string(c.engine)) {
			cells[key] = append(cells[key], "–")
		}
		cells[key] = append(cells[key], fmt.Sprintf("%.1f", c.judged()[0].ratio()))
	}

	table := fmt.Sprintf("| shape | n | %s |\n|---|%s\n", strings.Join(names, " | "), strings.Repeat("---:|", len(names)+1))
	for _, row := range rows {
		table += "| " + row
		for _, name := range names {
			table += " | " + strings.Join(cells[[2]string{row, name}], " / ")
		}
		table += " |\n"
	}
	return table
}

var generatedBlock = regexp.MustCompile(`(?s)(<!-- generated: shapes -->).*?(<!--end-->)`)

// renewPage replaces the page's block of these figures.
func renewPage(all []comparison) error {
	path := filepath.Join(harness.Root(), page)
	text, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	if !generatedBlock.Match(text) {
		return fmt.Errorf("%s has no block for the shapes", page)
	}

	worst := slices.MaxFunc(all, func(a, b comparison) int { return cmp.Compare(a.worse().ratio(), b.worse().ratio()) })
	block := fmt.Sprintf("Each figure is the CPU time of the application and the database server for one request in a transaction, divided by that for "+
		"the same request without one, on PostgreSQL / MySQL. It is the median of %d interleaved rounds. n counts statements, local transactions, calls, "+
		"rows or bytes, and is the smallest measured size with 100 statements, 1,000 rows or 1 MB.\n\n%s\n"+
		"The worst median at any such size is %.1f (%s), whose worst round had %.1f.",
		*rounds, overview(all), worst.worse().ratio(), worst, slices.Max(worst.worse().ratios()))
	return os.WriteFile(path, generatedBlock.ReplaceAll(text, []byte("$1\n\n"+block+"\n\n$2")), 0o644)
}
