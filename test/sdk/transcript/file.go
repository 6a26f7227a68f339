// Package transcript reads and writes the files of sdk/testdata/transcripts, whose README describes their format.
// It is not public: its API may change in any release.
package transcript

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// File is a program with the SQL that it causes.
type File struct {
	Name    string
	Program []Line

	path        string
	head        string
	sections    []section
	differences []difference
}

// A section has the SQL for an engine if its title is that engine's name, and otherwise a difference.
type section struct{ title, body string }

// A difference says what some libraries send in place of the expected text.
type difference struct {
	title              string
	languages, engines []string
	replacements       []replacement // in the expected text
	patterns           []pattern     // in what the library has sent
}

// A pattern replaces each match of a regular expression.
type pattern struct {
	*regexp.Regexp
	text string
}

type replacement struct{ old, new string }

var sectionTitle = regexp.MustCompile(`(?m)^-- (.+) --\n`)

// Read parses a file.
func Read(path string) (*File, error) {
	data, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}

	parts := sectionTitle.Split(string(data), -1)
	f := &File{Name: strings.TrimSuffix(filepath.Base(path), ".txt"), Program: parseProgram(parts[0]), path: path, head: parts[0]}
	for i, match := range sectionTitle.FindAllStringSubmatch(string(data), -1) {
		s := section{title: match[1], body: strings.TrimRight(parts[i+1], "\n") + "\n"}
		f.sections = append(f.sections, s)
		if strings.Contains(s.title, " on ") {
			d, err := parseDifference(s)
			if err != nil {
				return nil, fmt.Errorf("%s: %s: %w", path, s.title, err)
			}
			f.differences = append(f.differences, d)
		}
	}
	return f, nil
}

func parseDifference(s section) (difference, error) {
	languages, engines, _ := strings.Cut(s.title, " on ")
	d := difference{title: s.title, languages: strings.Split(languages, ", "), engines: strings.Split(engines, ", ")}
	if !strings.HasPrefix(s.body, "# ") {
		return d, fmt.Errorf("a difference must begin with its reason")
	}

	for paragraph := range strings.SplitSeq(s.body, "\n\n") {
		var before, after []string
		for line := range strings.Lines(paragraph) {
			line = strings.TrimSuffix(line, "\n")
			switch mark, text := line[:min(2, len(line))], line[min(2, len(line)):]; mark {
			case "- ":
				before = append(before, text)
			case "+ ":
				after = append(after, text)
			case "  ":
				before = append(before, text)
				after = append(after, text)
			case "~ ":
				expression, text, _ := strings.Cut(text, " => ")
				compiled, err := regexp.Compile(expression)
				if err != nil {
					return d, err
				}
				d.patterns = append(d.patterns, pattern{compiled, text})
			case "# ":
			default:
				return d, fmt.Errorf("the line %q must begin with #, -, +, ~ or a space, and then a space", line)
			}
		}
		if before != nil {
			d.replacements = append(d.replacements, replacement{strings.Join(before, "\n"), strings.Join(after, "\n")})
		} else if after != nil {
			return d, fmt.Errorf("nothing says where to add %q", after[0])
		}
	}
	return d, nil
}

func (d difference) appliesTo(language, engine string) bool {
	return slices.Contains(d.languages, language) && slices.Contains(d.engines, engine)
}

func (f *File) section(engine string) int {
	return slices.IndexFunc(f.sections, func(s section) bool { return s.title == engine })
}

// RunsOn reports whether the file has a section for an engine.
func (f *File) RunsOn(engine string) bool { return f.section(engine) >= 0 }

// Expected returns what a library must send. It applies the differences of common wherever they match, and then the
// file's own, each of which must match.
func (f *File) Expected(language, engine string, common *File) (string, error) {
	text := f.sections[f.section(engine)].body
	for i, d := range slices.Concat(common.differences, f.differences) {
		if !d.appliesTo(language, engine) {
			continue
		}
		for _, r := range d.replacements {
			if i >= len(common.differences) && !strings.Contains(text, r.old) {
				return "", fmt.Errorf("the difference of %s replaces a text that the transcript does not have:\n%s", d.title, r.old)
			}
			text = strings.ReplaceAll(text, r.old, r.new)
		}
	}
	return text, nil
}

// Normalize applies the patterns of the file's differences to what a library has sent.
func (f *File) Normalize(language, engine, sent string) string {
	for _, d := range f.differences {
		if d.appliesTo(language, engine) {
			for _, p := range d.patterns {
				sent = p.ReplaceAllString(sent, p.text)
			}
		}
	}
	return sent
}

// Update replaces the SQL for an engine, and writes the file. The differences stay as they are.
func (f *File) Update(engine, sql string) error {
	f.sections[f.section(engine)].body = sql
	sections := make([]string, len(f.sections))
	for i, s := range f.sections {
		sections[i] = "-- " + s.title + " --\n" + s.body
	}
	return os.WriteFile(f.path, []byte(f.head+strings.Join(sections, "\n")), 0o644)
}
