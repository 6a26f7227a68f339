package scanners

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/support/seed"
)

func TestScannersAgree(t *testing.T) {
	libraries := buildLibraries(t)
	t.Run("vectors", func(t *testing.T) { compare(t, libraries, vectors(t)) })
	t.Run("keywords as names", func(t *testing.T) { compare(t, libraries, keywordsAsNames()) })
	t.Run("generated", func(t *testing.T) { compare(t, libraries, generate(seed.Rand, 20_000)) })

	// These would overflow the stack of a recursive scanner, or of its regular expressions.
	t.Run("long", func(t *testing.T) {
		var texts []text
		for _, shape := range shapes {
			texts = append(texts, shape.text(3000))
		}
		compare(t, libraries, texts)
	})
}

// vectors returns the texts in sdk/testdata. Each library's own tests check only one aspect of each.
func vectors(t *testing.T) (texts []text) {
	for name, databases := range map[string][]string{
		"statements": nil, "accesses": {mysql}, "plain-reads": {postgres}, "handed-over-reads": {postgres, mysql},
	} {
		var file struct {
			Plain, Other, Allowed, Refused []string
			Cases                          []struct {
				SQL  string
				On   []string
				Mode *string
			}
		}
		content, err := os.ReadFile(sdk + "/testdata/" + name + ".json")
		must(t, err)
		must(t, json.Unmarshal(content, &file))

		for _, c := range file.Cases {
			for _, database := range slices.Concat(databases, c.On) {
				texts = append(texts, text{database, unknownMode, c.SQL})
				if c.Mode != nil {
					texts = append(texts, text{database, *c.Mode, c.SQL})
				}
			}
		}
		for _, sql := range slices.Concat(file.Plain, file.Other, file.Allowed, file.Refused) {
			for _, database := range databases {
				texts = append(texts, text{database, unknownMode, sql})
			}
		}
	}
	return texts
}

// compare reports the shortest of the texts on which the libraries disagree.
func compare(t *testing.T, libraries []library, texts []text) {
	if len(texts) == 0 {
		t.Fatal("no texts")
	}
	slices.SortStableFunc(texts, func(a, b text) int { return len(a.sql) - len(b.sql) })
	scans := make([][]scan, len(libraries))
	for i, l := range libraries {
		scans[i] = l.scan(t, texts)
	}

	differences := 0
	for n, text := range texts {
		readings, handedOver := map[string][]string{}, map[string][]string{} // the libraries, by what they have found
		for i, l := range libraries {
			findings := scans[i][n].findings
			reading := normalize(text.database, findings)
			readings[reading] = append(readings[reading], l.name)
			if l.knowsHandedOvers {
				verdict := fmt.Sprint("handed-over read: ", slices.Contains(findings, "handed-over-read"))
				handedOver[verdict] = append(handedOver[verdict], l.name)
			}
		}

		if len(readings) == 1 {
			readings = handedOver
		}
		if len(readings) == 1 {
			continue
		}
		if differences++; differences <= 20 {
			report := fmt.Sprintf("%s, mode %q: %.300q", text.database, text.mode, text.sql)
			for _, reading := range slices.Sorted(maps.Keys(readings)) {
				report += fmt.Sprintf("\n%-26s %.300s", strings.Join(readings[reading], ", "), reading)
			}
			t.Error(report)
		}
	}
	t.Logf("the libraries disagree on %d of %d texts, with SEED=%d", differences, len(texts), seed.Value)
}

// normalize keeps the findings that sdk/testdata specifies for all libraries.
func normalize(database string, findings []string) string {
	words := map[string]bool{}
	var accesses []string // their order matters
	for _, word := range findings {
		switch kind, _, hasValue := strings.Cut(word, "="); {
		case word == "untracked-savepoint", word == "handed-over-read": // only two libraries have each
		case kind == "access":
			accesses = append(accesses, word)
		case database == mysql && (hasValue || word == "plain-read"): // specified only for PostgreSQL
		default:
			words[word] = true
		}
	}

	if words["control"] || words["notify"] || words["session-lock"] {
		return fmt.Sprint("refused, needs-mode: ", words["needs-mode"])
	}

	// A setting with both scopes cannot be restored. Two libraries notice that after the scan.
	for _, word := range findings {
		if name, isLocal := strings.CutPrefix(word, "local="); isLocal && words["session="+name] {
			words["local=?"] = true
		}
	}
	return fmt.Sprint(append(slices.Sorted(maps.Keys(words)), accesses...))
}
