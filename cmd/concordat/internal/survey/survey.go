// Package survey turns the records that the libraries write during a survey into its findings. The records are
// specified in rule L13 of docs/design/libraries/caller.md.
package survey

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
)

// Report is what a survey has found.
type Report struct {
	Requests     int        // the test requests that ran in a transaction
	WithDatabase int        // those that used a wrapped pool
	Routes       int        // the distinct routes of the requests
	Findings     []Finding  // sorted by message, route and site
	Followers    []Follower // sorted by table, column and site
}

// Count returns the number of findings of both kinds.
func (r Report) Count() int { return len(r.Findings) + len(r.Followers) }

// A Finding is one problem at one place.
type Finding struct {
	Message  string // the library's error, which includes the remedy; empty for a discarded write
	Route    string
	Site     string // the line of the application; empty if the library does not know it
	Status   int    // the status that discarded the write
	Requests int    // how many requests had the problem
}

type record struct {
	Request, Event, Message, Site, Route, SQL string
	Status                                    int
	Database                                  bool
}

// consequences begin the errors that follow from an error of the application, or that its database would raise without
// the library. They matter only if they keep a successful request from committing.
var consequences = []string{"a nested transaction function failed", "current transaction is aborted", "cannot write in a read-only"}

// Read reads the records of all test processes.
func Read(records io.Reader) (Report, error) {
	byRequest := map[string][]record{}
	var statements []record
	for decoder := json.NewDecoder(records); ; {
		var r record
		if err := decoder.Decode(&r); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return Report{}, fmt.Errorf("the survey's records are damaged: %w", err)
		}
		if r.Event == "statement" {
			statements = append(statements, r)
		} else if r.Request != "" {
			r.Message = strings.ReplaceAll(r.Message, r.Request, "…")
			byRequest[r.Request] = append(byRequest[r.Request], r)
		}
	}

	report := Report{Requests: len(byRequest), Followers: followers(statements)}
	routes, counts := map[string]bool{}, map[Finding]int{}
	for _, records := range byRequest {
		end := record{Route: "(a request that did not end)"}
		if i := slices.IndexFunc(records, func(r record) bool { return r.Event == "end" }); i >= 0 {
			end = records[i]
			routes[end.Route] = true
		}
		if end.Database {
			report.WithDatabase++
		}
		for finding := range findings(records, end) {
			counts[finding]++
		}
	}

	report.Routes = len(routes)
	for _, f := range slices.SortedFunc(maps.Keys(counts), compare) {
		f.Requests = counts[f]
		report.Findings = append(report.Findings, f)
	}
	return report, nil
}

// findings returns the findings of one request. A failed request repeats its error for all later work, so the site of a
// message is that of its first record.
func findings(records []record, end record) map[Finding]bool {
	found, sites := map[Finding]bool{}, map[string]string{}
	for _, r := range records {
		if _, known := sites[r.Message]; !known {
			sites[r.Message] = r.Site
		}

		isConsequence := slices.ContainsFunc(consequences, func(start string) bool { return strings.HasPrefix(r.Message, start) })
		switch {
		case r.Event == "discard":
			found[Finding{Route: end.Route, Site: r.Site, Status: end.Status}] = true
		case r.Event == "refusal" && !isConsequence, r.Event == "end" && r.Message != "":
			found[Finding{Message: r.Message, Route: end.Route, Site: sites[r.Message]}] = true
		}
	}
	return found
}

func compare(a, b Finding) int {
	return cmp.Or(cmp.Compare(a.Message, b.Message), cmp.Compare(a.Route, b.Route), cmp.Compare(a.Site, b.Site), cmp.Compare(a.Status, b.Status))
}
