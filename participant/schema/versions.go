package schema

import (
	"fmt"
	"slices"
	"strings"
)

// Product is a database server, and the versions of it that Concordat supports.
type Product struct {
	Name string
	// Tested lists the release series on which the tests have run, oldest first. A series includes all its patch releases.
	Tested []string
}

// The supported servers. Setup, doctor and the soak use these lists, and a test compares them with the manual's table.
// Add a series only when 'make soak PARTS="server-versions server-bugs"' passes with it.
var (
	PostgreSQL = Product{"PostgreSQL", []string{"14", "15", "16", "17", "18"}}
	MySQL      = Product{"MySQL", []string{"8.0", "8.4", "9.7"}}
	MariaDB    = Product{"MariaDB", []string{"10.11", "11.8"}}

	Products = []Product{PostgreSQL, MySQL, MariaDB}
)

// String lists the tested series, as in "MariaDB 10.11, 11.8".
func (p Product) String() string { return p.Name + " " + strings.Join(p.Tested, ", ") }

// IsTested reports whether the tests have run on a series, such as "18" or "11.8".
func (p Product) IsTested(series string) bool { return slices.Contains(p.Tested, series) }

// IsTooOld reports whether a series precedes all tested ones.
func (p Product) IsTooOld(series string) bool {
	numbers := func(series string) []int {
		var major, minor int
		_, _ = fmt.Sscanf(series, "%d.%d", &major, &minor) // PostgreSQL's series have one number
		return []int{major, minor}
	}
	return slices.Compare(numbers(series), numbers(p.Tested[0])) < 0
}

// WarnIfUntested adds the finding about the version of a server that Concordat accepts. risk says what can go wrong on an
// untested series.
func (p Product) WarnIfUntested(f *Findings, series, version, risk string) {
	f.Check(p.IsTested(series), p.Name+" "+version, Finding{
		Category: Other, Subject: "version",
		Consequence: fmt.Sprintf("Concordat has not been tested with %s %s, and %s", p.Name, series, risk),
		Fix:         fmt.Sprintf("prefer a tested series (%s), or a release of Concordat that is tested with this one", p),
		Page:        Manual(versionsPage),
	})
}

// RefuseVersion adds the finding about a version that Concordat does not accept.
func RefuseVersion(f *Findings, consequence, fix string) {
	f.Add(Finding{Category: Blocker, Subject: "version", Consequence: consequence, Fix: fix, Page: Manual(versionsPage)})
}

const versionsPage = "operate/databases.md#server-versions"
