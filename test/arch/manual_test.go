package arch

import (
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

const indexPage = "docs/README.md"

var (
	languages = []string{"Go", "Java", "Python", "TypeScript"}
	databases = []string{"PostgreSQL", "MySQL"}

	numberedStep = regexp.MustCompile(`(?m)^\d+\. .*$`)
	labeledLink  = regexp.MustCompile(`\[([^\]]+)\]\(([^)\s]+)\)`)
)

// manual has the text of each page, by its path.
type manual map[string]string

func readManual(t *testing.T) manual {
	m := manual{}
	for _, s := range sources(t) {
		if path.Ext(s.path) == ".md" {
			m[s.path] = s.text
		}
	}
	return m
}

// part returns the page that a link leads to or, if the link has an anchor, that section with its subsections.
func (m manual) part(t *testing.T, target string) *source {
	page, anchor, _ := strings.Cut(target, "#")
	text := m[page]
	if anchor == "" {
		return &source{path: page, text: text}
	}

	// A comment in a block of code can look like a heading.
	withoutCode := codeBlock.ReplaceAllStringFunc(text, func(code string) string { return strings.Repeat(" ", len(code)) })
	headings := heading.FindAllStringIndex(withoutCode, -1)
	level := func(position []int) int { return strings.Index(text[position[0]:], " ") }

	i := slices.Index(anchors(text), anchor)
	if i < 0 {
		t.Fatalf("%s does not exist", target)
	}
	end := len(text)
	for _, next := range headings[i+1:] {
		if level(next) <= level(headings[i]) {
			end = next[0]
			break
		}
	}
	return &source{path: page, text: text[headings[i][0]:end]}
}

// steps returns the target of each step in a path of the index. Where a step has several links, it takes the chosen one.
func (m manual) steps(t *testing.T, section *source, choices ...string) (targets []string) {
	for _, step := range numberedStep.FindAllString(section.text, -1) {
		offered := labeledLink.FindAllStringSubmatch(step, -1)
		if len(offered) > 1 {
			offered = slices.DeleteFunc(offered, func(link []string) bool { return !slices.Contains(choices, link[1]) })
		}
		if len(offered) != 1 {
			t.Fatalf("this step needs exactly one link for %q: %s", choices, step)
		}
		targets = append(targets, path.Join(path.Dir(indexPage), offered[0][2]))
	}
	if len(targets) == 0 {
		t.Fatalf("this path has no steps:\n%s", section.text)
	}
	return targets
}

// followPath requires that each step of a path links to the next one.
func (m manual) followPath(t *testing.T, anchor string, choices ...string) {
	targets := m.steps(t, m.part(t, indexPage+anchor), choices...)
	for i, next := range targets[1:] {
		if !slices.Contains(links(m.part(t, targets[i])), next) {
			t.Errorf("%s does not link to the next step, %s", targets[i], next)
		}
	}
}

func TestLinksOfMarkedPaths(t *testing.T) {
	m := readManual(t)
	for _, language := range languages {
		for _, database := range databases {
			m.followPath(t, "#path-for-developers", language, database)
		}
	}
	m.followPath(t, "#path-for-operators")
}
