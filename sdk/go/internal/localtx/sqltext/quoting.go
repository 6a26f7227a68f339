package sqltext

// Whether \' ends a string depends on the session's mode. The text itself usually tells, because it is valid SQL in only
// one mode. Otherwise the library asks the server. See "Statement scanning" in docs/design/libraries/localtx.md.

import (
	"strings"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
)

// escaping lists the quotes within which a backslash is an escape character.
type escaping string

const (
	inNoQuotes     escaping = ""
	inSingleQuotes escaping = "'"
	inBothQuotes   escaping = `'"`
)

// escapings has the possibilities of each database, with its default first.
var escapings = [...][]escaping{
	branch.PostgresSyntax: {inNoQuotes, inSingleQuotes},
	branch.MySQLSyntax:    {inBothQuotes, inSingleQuotes, inNoQuotes},
}

// SelectMode returns the query for the mode that AnalyzeInMode takes.
func SelectMode(syntax branch.Syntax) string {
	if syntax == branch.PostgresSyntax {
		return "SHOW standard_conforming_strings"
	}
	return "SELECT @@SESSION.sql_mode LIMIT 1"
}

func escapingIn(mode string) escaping {
	switch {
	case mode == "on", strings.Contains(mode, "NO_BACKSLASH_ESCAPES"):
		return inNoQuotes
	case mode == "off", strings.Contains(mode, "ANSI_QUOTES"):
		return inSingleQuotes
	}
	return inBothQuotes
}

// validity is how much of a text a server could execute.
type validity int

const (
	invalid     validity = iota
	partlyValid          // the statements before a syntax error
	valid
)

// A reading is a text's tokens under one escaping.
type reading struct {
	tokens   tokens
	disputed string // the quotes that a backslash precedes in a string that they delimit
}

// validity looks for the signs of a wrong escaping: a string without an end, or a backslash outside a string.
func (r reading) validity() validity {
	result := invalid
	for i, t := range r.tokens {
		if t.kind == unclosed || t.is(`\`) && !r.tokens.at(i+1).is("n") { // \N is NULL in MariaDB
			return result
		}
		if t.is(";") {
			result = partlyValid
		}
	}
	return valid
}

// read tokenizes text as the server will. If that depends on a mode that is not known, it sets Traits.NeedsMode, and
// returns the likeliest reading.
func (a *analysis) read(text string) tokens {
	best := tokenize(text, a.grammar, a.escapings[0])
	if best.disputed == "" {
		return best.tokens
	}

	bestValidity, disputed := best.validity(), best.disputed
	for _, e := range a.escapings[1:] {
		if !e.differs(a.escapings[0], disputed) {
			continue
		}
		other := tokenize(text, a.grammar, e)
		v := other.validity()
		a.NeedsMode = a.NeedsMode || min(v, bestValidity) > invalid
		if v > bestValidity {
			best, bestValidity, a.escaping = other, v, e
		}
	}

	// One statement of a string may change the mode for the next.
	a.Write = a.Write || bestValidity != valid
	return best.tokens
}

// differs reports whether two escapings disagree about one of the quotes.
func (e escaping) differs(other escaping, quotes string) bool {
	return strings.ContainsFunc(quotes, func(quote rune) bool {
		return strings.ContainsRune(string(e), quote) != strings.ContainsRune(string(other), quote)
	})
}

// quotedByMode is like quoted, for the quotes whose escaping depends on the mode.
func (s *scanner) quotedByMode(k kind, quote string) token {
	start := s.rest
	t := s.quoted(k, quote[0], strings.Contains(string(s.escaping), quote))

	raw := start[:len(start)-len(s.rest)]
	if strings.Contains(raw, `\`) && !strings.Contains(s.disputed, quote) && strings.Contains(strings.ReplaceAll(raw, `\\`, ""), `\`+quote) {
		s.disputed += quote
	}
	return t
}
