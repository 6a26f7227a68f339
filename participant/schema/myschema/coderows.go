package myschema

// A library sees only the text of a statement, but stored code that it names may lock rows, read from the snapshot or need
// gap locks. Setup and the agent list the names of such code in concordat_allowed: see the block describe_code in routines.sql.

import (
	"context"
	"regexp"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/participant/schema"
)

// These prefixes begin the rows that hold the pattern of a name.
const (
	lockingPrefix = "locks "
	readingPrefix = "locks:read "
	gapsPrefix    = "locks:gaps "

	maxRowLength = 64
)

const lockingClause = `\bfor\s+(update|share)\b|\block\s+in\s+share\s+mode\b`

var (
	lockingRead = regexp.MustCompile(`(?i)` + lockingClause)
	search      = regexp.MustCompile(statement + `(update|delete)\s+[^\s(]`)
	query       = regexp.MustCompile(`(?is)\bselect\b.*\bfrom\b`)
	// joiningWrite matches a write with a subquery or a join.
	joiningWrite = regexp.MustCompile(statement + `(insert|replace|update|delete)\s+[^\s(][^;]*\b(select\b[^;]*\bfrom|join)\b`)
	countsRows   = regexp.MustCompile(`(?i)\brow_count\b`)

	// usedName matches a name, with a preceding CALL and a following parenthesis.
	usedName = regexp.MustCompile(`(?i)(\bcall\s+(?:[^\s.(;]+\s*\.\s*)?)?([\pL\pN_$]+)("?\s*\()?`)
	// writtenName matches the table of a write.
	writtenName = regexp.MustCompile(`(?i)\b(?:insert|replace|update|delete)(?:\s+(?:low_priority|ignore|into|from))*\s+"?(?:[\pL\pN_$]+"?\."?)?([\pL\pN_$]+)`)
	nonWord     = regexp.MustCompile(`\W+`)
)

// locksRows includes writes, which can lock rows without changing any.
func (c code) locksRows() bool {
	return lockingRead.MatchString(c.source) || search.MatchString(c.source)
}

// readsSnapshot leaves out the query of a view, which the statement that uses it shows by itself.
func (c code) readsSnapshot() bool {
	return c.kind != "view" && slices.ContainsFunc(strings.Split(c.source, ";"), func(text string) bool {
		if write := joiningWrite.FindStringIndex(text); write != nil {
			text = text[:write[0]] // the condition of an IF
		}
		return query.MatchString(text) && strings.Count(strings.ToLower(text), "select") > len(lockingRead.FindAllString(text, -1))
	})
}

// needsGaps reports whether the code may act on the absence of a row that it has tried to lock.
func (c code) needsGaps() bool {
	return lockingRead.MatchString(c.source) || joiningWrite.MatchString(c.source) || search.MatchString(c.source) && countsRows.MatchString(c.source)
}

// needsGapsInAutocommit is needsGaps, except that each statement of a procedure releases its locks at once.
func (c code) needsGapsInAutocommit() bool {
	return c.needsGaps() && (c.kind != "procedure" || joiningWrite.MatchString(c.source))
}

// A use is how code reaches other code: by a call, by a write to a table or view, or by the name of a view.
type use struct{ kind, name string }

func (c code) uses() (uses []use) {
	for _, match := range usedName.FindAllStringSubmatch(c.source, -1) {
		switch name := strings.ToLower(match[2]); {
		case match[1] != "" || match[3] != "":
			uses = append(uses, use{"call", name})
		case c.kind == "view": // a write to a view reaches its table
			uses = append(uses, use{"name", name}, use{"write", name})
		default:
			uses = append(uses, use{"name", name})
		}
	}
	for _, match := range writtenName.FindAllStringSubmatch(c.source, -1) {
		uses = append(uses, use{"write", strings.ToLower(match[1])})
	}
	return uses
}

// reaching returns the code for which has is true, and all code that uses it.
func reaching(all []code, has func(code) bool) (found []code) {
	users := map[use][]int{}
	isFound := make([]bool, len(all))
	for i, c := range all {
		if isFound[i] = has(c); isFound[i] {
			found = append(found, c)
			continue
		}
		for _, u := range c.uses() {
			users[u] = append(users[u], i)
		}
	}

	for next := 0; next < len(found); next++ {
		c := found[next]
		kind, name := "call", c.name
		switch c.kind {
		case "view":
			kind = "name"
		case "trigger":
			kind, name = "write", c.table
		}

		// A quoted name may have several words. The last one precedes a call's parenthesis, and the first follows a write's keyword.
		words := usedName.FindAllStringSubmatch(name, -1)
		if len(words) == 0 {
			continue
		}
		word := words[len(words)-1][2]
		if kind == "write" {
			word = words[0][2]
		}
		for _, i := range users[use{kind, strings.ToLower(word)}] {
			if !isFound[i] {
				isFound[i] = true
				found = append(found, all[i])
			}
		}
	}
	return found
}

func without(all []code, kinds ...string) []code {
	return slices.DeleteFunc(slices.Clone(all), func(c code) bool { return slices.Contains(kinds, c.kind) })
}

// codeRows returns the rows that describe the code, in order. A library takes every CALL for a write and a read, so
// procedures matter mostly as code that others use.
func codeRows(all []code) (rows []string) {
	add := func(prefix string, found []code, asTarget bool) {
		for _, c := range found {
			rows = append(rows, c.row(prefix, asTarget))
		}
	}
	all = without(all, "event")

	add(lockingPrefix, without(reaching(without(all, "trigger"), code.locksRows), "procedure"), false)
	add(readingPrefix, without(reaching(all, code.readsSnapshot), "procedure"), true)

	// Only a write runs the triggers behind a view.
	add(gapsPrefix, without(reaching(without(all, "trigger"), code.needsGaps), "procedure"), false)
	add(gapsPrefix, without(reaching(all, code.needsGaps), "procedure"), true)
	add(gapsPrefix, without(reaching(all, code.needsGapsInAutocommit), "function", "view", "trigger"), false)
	return slices.Compact(slices.Sorted(slices.Values(rows)))
}

func isCodeRow(row string) bool {
	return slices.ContainsFunc([]string{lockingPrefix, readingPrefix, gapsPrefix}, func(prefix string) bool { return strings.HasPrefix(row, prefix) })
}

// row returns the row for a routine, a view or a trigger's table. With asTarget, the pattern of a view or table matches only
// a whole text, so that it applies to the target of a write, and not to a column of that name.
//
// The pattern is ASCII, and means the same in the languages of all libraries. It matches more than the name if that has
// other characters, or is too long for the row.
func (c code) row(prefix string, asTarget bool) string {
	name := c.name
	if c.kind == "trigger" {
		name = c.table
	}

	isWord := func(b byte) bool { return b < 0x80 && !nonWord.Match([]byte{b}) }
	var start, end string
	if isWord(name[0]) {
		start = `\b`
	}
	if isWord(name[len(name)-1]) {
		end = `\b`
	}
	switch {
	case c.kind == "function":
		end = "("
	case c.kind == "procedure":
		start = `\bcall\b.*` + start
	case asTarget:
		start, end = "^", "$"
	}

	// The server ignores accents in the name of a function, so any character may stand for one that is not ASCII.
	row := prefix + start + nonWord.ReplaceAllStringFunc(strings.ToLower(name), func(run string) string {
		if strings.ContainsFunc(run, func(r rune) bool { return r >= 0x80 }) {
			return `[^ -@]+`
		}
		return `\W+`
	})
	if len(row+end) <= maxRowLength {
		return row + end
	}
	for len(row) > maxRowLength {
		row = lastPart.ReplaceAllString(row, "")
	}
	return row
}

var lastPart = regexp.MustCompile(`(\[\^ -@\]\+|\\W\+|\w)$`)

// planCodeRows replaces the list in concordat_allowed.
func (p *planner) planCodeRows(ctx context.Context) error {
	all, err := checker{Server: p.server, db: p.conn}.readCode(ctx, &schema.Findings{})
	if err != nil {
		return err
	}

	rows := codeRows(all)
	for _, row := range slices.Compact(slices.Sorted(slices.Values(slices.Concat(rows, p.allowed)))) {
		if isCodeRow(row) {
			p.planRow(row, slices.Contains(rows, row))
		}
	}
	return nil
}
