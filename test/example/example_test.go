package main

import (
	"os"
	"regexp"
	"strings"
	"testing"
)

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
