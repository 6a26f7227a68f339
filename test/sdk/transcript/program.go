package transcript

import (
	"slices"
	"strconv"
	"strings"
)

// Line is a line of a program, with the lines that are indented below it.
type Line struct {
	Text  string
	Block []Line
}

func parseProgram(text string) []Line {
	return parseBlock(slices.DeleteFunc(strings.Split(text, "\n"), func(line string) bool {
		line = strings.TrimSpace(line)
		return line == "" || line[0] == '#'
	}))
}

func parseBlock(lines []string) (block []Line) {
	const indent = "  "
	for len(lines) > 0 {
		text := lines[0]
		var inner []string
		for lines = lines[1:]; len(lines) > 0 && strings.HasPrefix(lines[0], indent); lines = lines[1:] {
			inner = append(inner, lines[0][len(indent):])
		}
		block = append(block, Line{Text: text, Block: parseBlock(inner)})
	}
	return block
}

// Command returns the first word of the line, and the rest.
func (l Line) Command() (word, rest string) {
	word, rest, _ = strings.Cut(l.Text, " ")
	return word, rest
}

// Options returns the words after the first. Each is NAME=VALUE, or a NAME that stands for NAME=true.
func (l Line) Options() map[string]any {
	options := map[string]any{}
	for _, word := range strings.Fields(l.Text)[1:] {
		name, value, hasValue := strings.Cut(word, "=")
		if n, err := strconv.Atoi(value); err == nil {
			options[name] = n
		} else if hasValue {
			options[name] = value
		} else {
			options[name] = true
		}
	}
	return options
}
