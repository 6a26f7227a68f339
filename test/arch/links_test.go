package arch

import (
	"cmp"
	"fmt"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var (
	codeBlock = regexp.MustCompile("(?ms)^ *```.*?^ *```$")
	link      = regexp.MustCompile(`\]\(([^)\s]+)\)`)
	// otherLink matches the other ways to write a link: with a title, as a reference, and in HTML.
	otherLink = regexp.MustCompile(`(?m)(?:\]\(([^)\s]+) +["']|^ *\[[^\]^]+\]: +(\S+)|\b(?:href|src)="([^"]+)")`)
	heading   = regexp.MustCompile(`(?m)^#+ (.*)$`)
	notInSlug = regexp.MustCompile(`[^\pL\pN _-]`)
	// namedPage matches a page in a comment, a message, a path of a test, or a URL of this repository.
	namedPage = regexp.MustCompile(`(?:^|[^\w/]/?|/concordat/blob/main/)(docs/[\w./-]+\.md(?:#[\w-]+)?)`)
	// citedRecord matches the citation of a decision record, also if a comment wraps before its number.
	citedRecord = regexp.MustCompile(`\bADRs?[\s/*#-]+(\d{4})\b`)
)

// links returns the relative links of a page, as paths from the root with their anchors.
func links(s *source) (list []string) {
	if path.Ext(s.path) != ".md" {
		return nil
	}
	prose := codeSpan.ReplaceAllString(codeBlock.ReplaceAllString(s.text, ""), "")
	for _, m := range append(link.FindAllStringSubmatch(prose, -1), otherLink.FindAllStringSubmatch(prose, -1)...) {
		if target := cmp.Or(m[1:]...); strings.HasPrefix(target, "#") {
			list = append(list, s.path+target)
		} else if !strings.Contains(target, ":") {
			list = append(list, path.Join(path.Dir(s.path), target))
		}
	}
	return list
}

// anchors returns the anchors that GitHub gives to the headings of a page.
func anchors(text string) (list []string) {
	seen := map[string]int{}
	for _, m := range heading.FindAllStringSubmatch(codeBlock.ReplaceAllString(text, ""), -1) {
		slug := strings.ReplaceAll(notInSlug.ReplaceAllString(strings.ToLower(link.ReplaceAllString(m[1], "")), ""), " ", "-")
		if seen[slug]++; seen[slug] > 1 {
			slug = fmt.Sprint(slug, "-", seen[slug]-1)
		}
		list = append(list, slug)
	}
	return list
}

// Every relative link leads to a file and its heading, and every page that any file names exists.
func TestLinks(t *testing.T) {
	all := sources(t)
	headings := map[string][]string{}
	for _, s := range all {
		if path.Ext(s.path) == ".md" {
			headings[s.path] = anchors(s.text)
		}
	}
	broken := func(s *source) []string {
		targets := links(s)
		if strings.Contains(s.text, "docs/") {
			for _, m := range namedPage.FindAllStringSubmatch(s.text, -1) {
				targets = append(targets, m[1])
			}
		}
		return slices.DeleteFunc(targets, func(target string) bool {
			file, anchor, _ := strings.Cut(target, "#")
			_, err := os.Stat(path.Join(root, file))
			return err == nil && (anchor == "" || slices.Contains(headings[file], anchor))
		})
	}
	for _, s := range all {
		for _, target := range broken(s) {
			t.Errorf("%s: %s does not exist", s.path, target)
		}
	}
	const docs = "docs" // so that this file does not name the missing pages
	for _, bad := range []source{
		{path: "README.md", text: "[a](#performance) [b](#gone)"},
		{path: "test/README.md", text: "[a](arch) [b](gone) `[c](code)` [d](https://example.com/gone.md)"},
		{path: "test/README.md", text: "[a](../README.md#performance) [b](../README.md#gone)"},
		{path: "README.md", text: `[a](gone "title")`},
		{path: "README.md", text: "[a][b]\n\n[b]: gone"},
		{path: "README.md", text: `<img src="gone.png">`},
		{path: "a.txt", text: "See " + docs + "/README.md and ../../" + docs + "/gone.md."},
		{path: "a.yml", text: "https://github.com/concordat-tx/concordat/blob/main/" + docs + "/README.md#gone"},
	} {
		if found := broken(&bad); len(found) != 1 || !strings.Contains(found[0], "gone") {
			t.Errorf("in %q the check finds %q", bad.text, found)
		}
	}
}

// A comment cites a decision record by its number, so TestLinks does not notice when that record is deleted.
func TestLinksToDecisionRecords(t *testing.T) {
	all := sources(t)
	exists := map[string]bool{}
	for _, s := range all {
		if path.Dir(s.path) == "docs/adr" {
			number, _, _ := strings.Cut(path.Base(s.path), "-")
			exists[number] = true
		}
	}
	missing := func(text string) (numbers []string) {
		for _, m := range citedRecord.FindAllStringSubmatch(text, -1) {
			if !exists[m[1]] {
				numbers = append(numbers, m[1])
			}
		}
		return numbers
	}
	for _, s := range all {
		for _, number := range missing(s.text) {
			t.Errorf("%s: ADR %s does not exist: cite a record in docs/adr, or give the reason in place", s.path, number)
		}
	}
	const adr = "ADR" // so that this file does not cite the missing record
	for _, bad := range []string{adr + " 0002 and " + adr + " 0001", "// see " + adr + "\n// 0001"} {
		if found := missing(bad); !slices.Equal(found, []string{"0001"}) {
			t.Errorf("in %q the check finds %q", bad, found)
		}
	}
}

// Every page is in the index, and every ADR in the index of the ADRs.
func TestIndexes(t *testing.T) {
	all := sources(t)
	linked := map[string][]string{}
	for _, s := range all {
		linked[s.path] = links(s)
	}
	for _, s := range all {
		index := "docs/README.md"
		if path.Dir(s.path) == "docs/adr" && path.Base(s.path) != "README.md" {
			index = "docs/adr/README.md"
		}
		if strings.HasPrefix(s.path, "docs/") && path.Ext(s.path) == ".md" && s.path != index && !slices.Contains(linked[index], s.path) {
			t.Errorf("%s does not list %s", index, s.path)
		}
	}
}
