package myschema

// A library prepares a branch whose statements name a function or view that locks rows, so that the locks last until the
// global commit. Setup lists those names for it: see the block find_locking_code in routines.sql.

import (
	"context"
	"regexp"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/participant/schema"
)

const (
	// lockingPrefix begins the rows of concordat_allowed that hold the pattern of a name.
	lockingPrefix = "locks "
	maxRowLength  = 64
)

var (
	// locksRows matches a locking read, or a write that can lock rows without changing any.
	locksRows = regexp.MustCompile(`(?i)\bfor\s+(update|share)\b|\block\s+in\s+share\s+mode\b|` + statement + `(update|delete)\s+[^\s(]`)
	// usedName matches a name, with a preceding CALL and a following parenthesis.
	usedName = regexp.MustCompile(`(?i)(\bcall\s+(?:[^\s.(;]+\s*\.\s*)?)?([\pL\pN_$]+)("?\s*\()?`)
	nonWord  = regexp.MustCompile(`\W+`)
)

// lockingCode returns the functions and views that may lock rows, also through other code. A library takes every CALL for
// a write, so procedures matter only as such other code.
func lockingCode(all []code) (found []code) {
	type use struct {
		name   string
		isCall bool
	}
	users := map[use][]int{}
	locks := make([]bool, len(all))
	var queue []int
	for i, c := range all {
		if c.kind == "trigger" || c.kind == "event" {
			continue
		}
		if locks[i] = locksRows.MatchString(c.source); locks[i] {
			queue = append(queue, i)
			continue
		}
		for _, match := range usedName.FindAllStringSubmatch(c.source, -1) {
			key := use{strings.ToLower(match[2]), match[1] != "" || match[3] != ""}
			users[key] = append(users[key], i)
		}
	}

	for ; len(queue) > 0; queue = queue[1:] {
		c := all[queue[0]]
		if c.kind != "procedure" {
			found = append(found, c)
		}

		// A quoted name may have several words, and its last one precedes the parenthesis.
		words := usedName.FindAllStringSubmatch(c.name, -1)
		if len(words) == 0 {
			continue
		}
		for _, i := range users[use{strings.ToLower(words[len(words)-1][2]), c.kind != "view"}] {
			if !locks[i] {
				locks[i] = true
				queue = append(queue, i)
			}
		}
	}
	return found
}

// lockingRow returns the row for a function or view. Its pattern is ASCII, and means the same in the languages of all
// libraries. It matches more than the name if that has other characters, or is too long for the row.
func (c code) lockingRow() string {
	isWord := func(b byte) bool { return b < 0x80 && !nonWord.Match([]byte{b}) }
	var start, end string
	if isWord(c.name[0]) {
		start = `\b`
	}
	if c.kind == "function" {
		end = "("
	} else if isWord(c.name[len(c.name)-1]) {
		end = `\b`
	}

	// The server ignores accents in the name of a function, so any character may stand for one that is not ASCII.
	name := nonWord.ReplaceAllStringFunc(strings.ToLower(c.name), func(run string) string {
		if strings.ContainsFunc(run, func(r rune) bool { return r >= 0x80 }) {
			return `[^ -@]+`
		}
		return `\W+`
	})

	row := lockingPrefix + start + name
	if len(row+end) <= maxRowLength {
		return row + end
	}
	for len(row) > maxRowLength {
		row = lastPart.ReplaceAllString(row, "")
	}
	return row
}

var lastPart = regexp.MustCompile(`(\[\^ -@\]\+|\\W\+|\w)$`)

// planLockingCode replaces the list in concordat_allowed.
func (p *planner) planLockingCode(ctx context.Context) error {
	all, err := checker{Server: p.server, db: p.conn}.readCode(ctx, &schema.Findings{})
	if err != nil {
		return err
	}

	var rows []string
	for _, c := range lockingCode(all) {
		rows = append(rows, c.lockingRow())
	}
	for _, row := range slices.Compact(slices.Sorted(slices.Values(slices.Concat(rows, p.allowed)))) {
		if strings.HasPrefix(row, lockingPrefix) {
			p.planRow(row, slices.Contains(rows, row))
		}
	}
	return nil
}
