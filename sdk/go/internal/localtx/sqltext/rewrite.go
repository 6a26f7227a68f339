package sqltext

// This file derives the texts with which the library tests whether a plain read would see undecided work.

import (
	"iter"
	"strings"
)

// ends yields each token of text, with the index at which it ends. The traits must be those of text.
func (t Traits) ends(text string) iter.Seq2[token, int] {
	return func(yield func(token, int) bool) {
		for s := (scanner{rest: text, escaping: t.escaping}); s.rest != ""; {
			if token := t.grammar.next(&s); token.kind != none && !yield(token, len(text)-len(s.rest)) {
				return
			}
		}
	}
}

// Subquery returns the text of a single query in a form that can stand in parentheses.
func (t Traits) Subquery(text string) string {
	start, end := 0, 0
	for token, tokenEnd := range t.ends(text) {
		switch {
		case !token.is(";"):
			end = tokenEnd
		case end == 0:
			start = tokenEnd
		}
	}
	return text[start:end]
}

// LockingForm returns the text of a plain read, with a locking clause for the query and for each of its subqueries.
func (t Traits) LockingForm(text, clause string) string {
	var form strings.Builder
	copied, previousEnd := 0, 0
	isQuery := []bool{false} // for the statement, and for each open parenthesis
	atStart := true          // of the innermost of those
	closeGroup := func() {
		last := len(isQuery) - 1
		if isQuery[last] {
			form.WriteString(text[copied:previousEnd] + " " + clause)
			copied = previousEnd
		}
		isQuery = isQuery[:last]
	}

	for token, end := range t.ends(text) {
		switch {
		case token.is(";"):
			continue
		case token.is("("):
			isQuery = append(isQuery, false)
		case token.is(")") && len(isQuery) > 1:
			closeGroup()
		case atStart:
			isQuery[len(isQuery)-1] = token.is("select", "with")
		}
		atStart, previousEnd = token.is("("), end
	}
	closeGroup()
	return form.String() + text[copied:]
}
