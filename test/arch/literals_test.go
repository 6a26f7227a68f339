package arch

import (
	"errors"
	"regexp"
	"strings"
)

// This file finds the string literals of Go, Java, Python, TypeScript and SQL, for errors_test.go. It is a scanner and
// no parser, so that the test needs none of those languages' tools.

// gap stands for a part of a string that is computed at run time.
const gap = "…"

// literal is a string in a source file. Concatenated strings are one literal, with a gap for each other operand.
type literal struct {
	text   string
	offset int
}

// syntax is what the scanner knows about a language.
type syntax struct {
	token       *regexp.Regexp // matches the next token. Its first group is a comment, and its second a string
	placeholder *regexp.Regexp // of a format string or an interpolation. Its group, if it has one, is code
	plus        string         // the operator that concatenates
}

func newSyntax(comment, str, placeholder, plus string) *syntax {
	return &syntax{
		token:       regexp.MustCompile(`^\s*(?:(` + comment + `)|(` + str + `)|\w+|\|\||\S)`),
		placeholder: regexp.MustCompile(placeholder),
		plus:        plus,
	}
}

const (
	slashComment  = `//.*|(?s:/\*.*?\*/)`
	quoted        = `"(?:[^"\\\n]|\\.)*"|'(?:[^'\\\n]|\\.)*'`
	tripleQuoted  = `(?s:""".*?""")`
	formatVerb    = `%[-+#.\d]*[a-z]`
	interpolation = `\$\{((?:[^{}]|\{[^{}]*\})*)\}`
	template      = "`(?:" + `\\.|\$\{(?:[^{}]|\{[^{}]*\})*\}|` + "[^`])*`"
	regexpLiteral = `/(?:\\.|\[(?:\\.|[^\]\n])*\]|[^/\s])(?:\\.|\[(?:\\.|[^\]\n])*\]|[^/\n])*/` // a division has a space after its slash
)

// syntaxes has the languages by the extension of their files.
var syntaxes = map[string]*syntax{
	".go":   newSyntax(slashComment, quoted+"|`[^`]*`", formatVerb, "+"),
	".java": newSyntax(slashComment, tripleQuoted+"|"+quoted, formatVerb+`|\{\d\}`, "+"),
	".py":   newSyntax(`#.*`, `[bfr]{0,2}(?:`+tripleQuoted+"|"+quoted+")", formatVerb+`|\{([^{}]*)\}`, "+"),
	".ts":   newSyntax(slashComment+"|"+regexpLiteral, quoted+"|"+template, interpolation, "+"),
	".sql":  newSyntax(`--.*`, `'(?:[^']|'')*'`, `%`, "||"),
}

var (
	stringParts = regexp.MustCompile("(?s)^[bfr]*(?:\"\"\"(.*)\"\"\"|.(.*).)$")
	unescape    = strings.NewReplacer(`\"`, `"`, `\'`, `'`, "\\`", "`", `''`, `'`, `\n`, " ")
	docstring   = regexp.MustCompile(`^(\s*\n *)?r?"""`) // a triple-quoted string that starts a line
	operandPart = regexp.MustCompile(`^[\w.#]`)
)

// literals returns the literals of code. It fails if the brackets do not match, because it has then mistaken a string
// for code, and may have missed others.
func (s *syntax) literals(code string) (list []*literal, err error) {
	// open has one element for the top level, and one for each open bracket: the literal that may still go on there.
	open := []*literal{nil}
	var previous string
	var previousIsString bool

	for end := 0; ; {
		match := s.token.FindStringSubmatchIndex(code[end:])
		if match == nil {
			break
		}
		spaced := code[end : end+match[1]]
		token := strings.TrimSpace(spaced)
		isDocstring := len(open) == 1 && docstring.MatchString(spaced)
		isComment := match[2] >= 0 || isDocstring
		isString := match[4] >= 0
		end += match[1]
		current := &open[len(open)-1]

		switch {
		case isComment:
			continue
		case isString:
			continues := *current != nil && (previous == s.plus || previousIsString)
			if !continues {
				*current = &literal{offset: end - len(token)}
				list = append(list, *current)
			}
			text, nested := s.content(token, end-len(token))
			(*current).text += text
			list = append(list, nested...)
		case strings.Contains("([{", token):
			open = append(open, nil)
		case strings.Contains(")]}", token):
			if open = open[:len(open)-1]; len(open) == 0 {
				return nil, errors.New("a closing bracket has no opening one")
			}
		case token == s.plus:
		case *current != nil && previous == s.plus:
			(*current).text += gap
		case previousIsString || !operandPart.MatchString(token):
			*current = nil
		}
		previous = token
		previousIsString = isString
	}

	if len(open) > 1 {
		return nil, errors.New("a bracket is not closed")
	}
	return list, nil
}

// content returns the text of a string token, and the literals in the code that it interpolates.
func (s *syntax) content(token string, offset int) (text string, nested []*literal) {
	parts := stringParts.FindStringSubmatch(token)
	text = parts[1] + parts[2]

	for _, match := range s.placeholder.FindAllStringSubmatch(text, -1) {
		for _, code := range match[1:] {
			found, _ := s.literals(code) // braces in an ordinary string need not hold code
			nested = append(nested, found...)
		}
	}
	for _, l := range nested {
		l.offset = offset + 1
	}
	return unescape.Replace(s.placeholder.ReplaceAllString(text, gap)), nested
}
