package sqltext

import "strings"

// This file is a minimal SQL lexer. It knows just enough to tell keywords from the contents of strings, quoted
// identifiers and comments, so that SELECT 'commit' is not mistaken for a COMMIT.

type kind int

const (
	none       kind = iota // before the first token, or after the last
	word                   // a keyword, name or number, in lower case
	quotedName             // a quoted identifier, without the quotes
	literal                // a string literal, without the quotes
	parameter              // a parameter such as $1, without the dollar sign
	symbol                 // one character
	unclosed               // the rest of the text, after a quote without a partner
)

type token struct {
	kind kind
	text string
}

// is reports whether t is one of these keywords or symbols. Quoted text never matches.
func (t token) is(texts ...string) bool {
	if t.kind == word || t.kind == symbol {
		for _, text := range texts {
			if t.text == text {
				return true
			}
		}
	}
	return false
}

// name returns the token as a lower-case identifier, or "" if it is not an identifier.
func (t token) name() string {
	switch t.kind {
	case word:
		return t.text
	case quotedName:
		return strings.ToLower(t.text)
	}
	return ""
}

// escapes resolves the escapes of a PostgreSQL string. It keeps the others, such as \x61, which no valid name contains.
var escapes = strings.NewReplacer(`''`, `'`, `\'`, `'`, `\"`, `"`, `\\`, `\`, `\n`, "\n", `\r`, "\r", `\t`, "\t")

// unescaped returns a PostgreSQL string with its value as its text, which matters if it is the body of a DO block.
func (t token) unescaped(backslashEscapes bool) token {
	if backslashEscapes {
		return token{t.kind, escapes.Replace(t.text)}
	}
	return token{t.kind, strings.ReplaceAll(t.text, "''", "'")}
}

type tokens []token

// at returns the token at index i, or the zero token if i is out of range.
func (ts tokens) at(i int) token {
	if i < 0 || i >= len(ts) {
		return token{}
	}
	return ts[i]
}

func (ts tokens) from(i int) tokens { return ts[min(i, len(ts)):] }

// text concatenates the tokens.
func (ts tokens) text() string {
	var text strings.Builder
	for _, t := range ts {
		text.WriteString(t.text)
	}
	return text.String()
}

// cut removes the given keywords from the start of ts if they all match, and reports whether they did.
func (ts *tokens) cut(keywords ...string) bool {
	for i, keyword := range keywords {
		if !ts.at(i).is(keyword) {
			return false
		}
	}
	*ts = ts.from(len(keywords))
	return true
}

// tokenize splits text according to the lexical rules in g, and drops spaces and comments.
func tokenize(text string, g grammar, e escaping) reading {
	s := scanner{rest: text, escaping: e}
	result := make(tokens, 0, 32)
	opened := make([]int, 0, 8) // the indexes of the open parentheses
	row := 0                    // the index of the parenthesis that was closed last
	constantsMatter := false    // they do in the arguments of set_config
	for s.rest != "" {
		t := g.next(&s)
		if t.kind == none {
			continue
		}

		result = append(result, t)
		switch {
		case t.is("("):
			opened = append(opened, len(result)-1)
			constantsMatter = constantsMatter || result.at(len(result)-2).name() == "set_config"
		case t.is(")") && len(opened) == 0:
			row = 0
		case t.is(")"):
			row, opened = opened[len(opened)-1], opened[:len(opened)-1]
		case t.is(","):
			if !constantsMatter && result.repeatsPreviousRow(row) {
				result = result[:row]
			}
			s.skipValues()
		}
	}
	return reading{result, s.disputed}
}

// scanner consumes SQL text from the front. rest is the part that has not been read yet.
type scanner struct {
	rest         string
	inExecutable bool // inside /*! */, whose content MariaDB and MySQL execute
	escaping     escaping
	disputed     string // see reading
}

// unquoted reads a word or a single symbol. It returns the zero token for whitespace.
func (s *scanner) unquoted() token {
	if text := s.takeWhile(func(c byte) bool { return wordParts[c] }); text != "" {
		return token{word, strings.ToLower(text)}
	}
	if text := s.take(1); text > " " {
		return token{symbol, text}
	}
	return token{}
}

// quoted reads up to the closing quote. It leaves escapes as they are.
func (s *scanner) quoted(k kind, quote byte, backslashEscapes bool) token {
	for i := 0; i < len(s.rest); i++ {
		switch c := s.rest[i]; {
		case c == '\\' && backslashEscapes, c == quote && i+1 < len(s.rest) && s.rest[i+1] == quote:
			i++ // skip an escaped character, or the second half of a doubled quote
		case c == quote:
			return token{k, s.take(i + 1)[:i]}
		}
	}
	return token{unclosed, s.take(len(s.rest))}
}

// afterDollar reads the rest of a parameter or of a dollar-quoted literal.
func (s *scanner) afterDollar() token {
	if digits := s.takeWhile(isDigit); digits != "" {
		return token{parameter, digits}
	}

	tag := s.takeWhile(inWord)
	if !s.skip("$") {
		return token{symbol, "$"}
	}
	var body string
	body, s.rest, _ = strings.Cut(s.rest, "$"+tag+"$")
	return token{literal, body}
}

func (s *scanner) skipNestedComment() {
	for depth := 1; depth > 0 && s.rest != ""; {
		switch {
		case s.skip("/*"):
			depth++
		case s.skip("*/"):
			depth--
		default:
			s.take(1)
		}
	}
}

func (s *scanner) skip(prefix string) (found bool) {
	s.rest, found = strings.CutPrefix(s.rest, prefix)
	return found
}

func (s *scanner) take(n int) (text string) {
	text, s.rest = s.rest[:n], s.rest[n:]
	return text
}

func (s *scanner) takeWhile(accept func(byte) bool) string {
	n := 0
	for n < len(s.rest) && accept(s.rest[n]) {
		n++
	}
	return s.take(n)
}

func isDigit(c byte) bool { return '0' <= c && c <= '9' }

func inWord(c byte) bool {
	return 'a' <= c && c <= 'z' || 'A' <= c && c <= 'Z' || isDigit(c) || c == '_' || c > 127
}

// wordParts has the bytes of an unquoted word. A lookup is faster than comparisons, and a hexadecimal literal is a very
// long word.
var wordParts = func() (parts [256]bool) {
	for c := range parts {
		parts[c] = inWord(byte(c)) || c == '$'
	}
	return parts
}()

// statements returns the statements that are not empty. It splits ts at semicolons, except in the body of CREATE
// FUNCTION … BEGIN ATOMIC … END.
func (ts tokens) statements() (result []tokens) {
	start := 0
	inBody := false
	for i := 0; i <= len(ts); i++ {
		switch t := ts.at(i); {
		case t.is("atomic") && ts.at(i-1).is("begin") && ts[start].is("create"):
			inBody = true
		case t.is("end") && ts.at(i-1).is(";", "atomic"):
			inBody = false
		case t.is(";") && !inBody, i == len(ts):
			if start < i {
				result = append(result, ts[start:i])
			}
			start = i + 1
		}
	}
	return result
}

// callsOf returns the arguments of each call of a function, with a nested call before the one that contains it.
func (ts tokens) callsOf(function string) (calls [][]tokens) {
	type group struct {
		isCall    bool
		start     int // of the current argument
		arguments []tokens
	}
	var open []group

	for i, t := range ts {
		if t.is("(", "[") {
			open = append(open, group{isCall: i > 0 && ts.function(i-1) == function, start: i + 1})
		}
		if len(open) == 0 || !t.is(",", ")", "]") {
			continue
		}

		g := &open[len(open)-1]
		if g.isCall {
			g.arguments = append(g.arguments, ts[g.start:i])
			g.start = i + 1
		}
		if !t.is(",") {
			if g.isCall {
				calls = append(calls, g.arguments)
			}
			open = open[:len(open)-1]
		}
	}
	return calls
}
