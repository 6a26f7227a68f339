package main

import (
	"io"
	"os"
	"regexp"
	"strings"
	"testing"
)

func TestAuditFindsEachFault(t *testing.T) {
	for want, fault := range map[string]func(a *audit, d *contents){
		"":                 func(*audit, *contents) {},
		"missing [a]":      func(_ *audit, d *contents) { d.bookings = nil },
		"extra [a]":        func(_ *audit, d *contents) { d.bookings = []string{"a", "a"} },
		"extra [declined]": func(_ *audit, d *contents) { d.bookings = []string{"a", "declined"} },
		"extra [failed]":   func(_ *audit, d *contents) { d.bookings = []string{"a", "failed"} },
		"extra [stranger]": func(_ *audit, d *contents) { d.bookings = []string{"a", "stranger"} },
		"1 prepared":       func(_ *audit, d *contents) { d.prepared = 1 },
		"paid 240 miles":   func(a *audit, _ *contents) { a.spent += price },
		"not confirmed":    func(a *audit, _ *contents) { a.unpaid = 1 },
		"was declined":     func(a *audit, _ *contents) { delete(a.outcomes, "declined") },
	} {
		a := audit{
			outcomes:  map[string]outcome{"a": booked, "declined": declined, "failed": failed},
			databases: []contents{{bookings: []string{"a"}}, {bookings: []string{"a"}}},
			spent:     price,
		}
		fault(&a, &a.databases[1])
		if err := a.report(io.Discard); (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

// The README shows what each service has changed for Concordat. These must be lines of the service, at most 10, and
// include every line that names Concordat.
func TestReadmeShowsTheChangedLines(t *testing.T) {
	read := func(name string) string {
		text, err := os.ReadFile("../../" + example + "/" + name)
		if err != nil {
			t.Fatal(err)
		}
		return string(text)
	}
	changed := map[string]int{}
	for _, diff := range regexp.MustCompile("(?s)\\+\\+\\+ ((\\w+)/\\S+)\n(.*?)```").FindAllStringSubmatch(read("README.md"), -1) {
		file, service, lines := diff[1], diff[2], diff[3]
		source := read(file)
		for line := range strings.Lines(lines) {
			if added, ok := strings.CutPrefix(line, "+"); ok {
				changed[service]++
				if !strings.Contains(source, added) {
					t.Errorf("%s lacks %q", file, added)
				}
			}
		}
		for line := range strings.Lines(source) {
			if strings.Contains(line, "concordat") && !strings.Contains(lines, "+"+line) {
				t.Errorf("the README omits %q of %s", line, file)
			}
		}
	}
	for _, service := range []string{"trips", "seats", "tickets", "miles"} {
		if n := changed[service]; n < 1 || n > 10 {
			t.Errorf("%s has %d changed lines, want 1 to 10", service, n)
		}
	}
}
