package sqltext

// This file finds the tables that a statement writes or may read. sdk/testdata/read-waits.json specifies it for all
// libraries.

import (
	"iter"
	"slices"
	"strings"
)

// A Target is a table that a write changes.
type Target struct {
	Name  string // as the write spells it, with any schema and quotes
	Table string // the last part of Name, without quotes and in lower case
}

// Clone returns a copy that does not keep the write's text in memory.
func (t Target) Clone() Target { return Target{strings.Clone(t.Name), strings.Clone(t.Table)} }

// Targets returns the tables that the statements insert into, update or delete from.
func (t Traits) Targets() (targets []Target) {
	if !t.Write {
		return nil
	}

	for _, ts := range t.statements {
		hasWith := ts[0].is("with")
		for i := range ts {
			if i > 0 && !hasWith {
				break
			}
			if i > 0 && !ts[i-1].is("(", ")") {
				continue
			}
			if target, ok := ts[i:].target(t.grammar); ok && !slices.Contains(targets, target) {
				targets = append(targets, target)
			}
		}
	}
	return targets
}

// target returns the target of the write with which ts begins, if it does.
func (ts tokens) target(g grammar) (target Target, ok bool) {
	if !ts[0].is("insert", "update", "delete", "merge", "replace") {
		return target, false
	}
	if ts[0].is("delete") { // MariaDB and MySQL may list aliases first
		for len(ts) > 0 && !ts[0].is("from", "(", ")") {
			ts = ts[1:]
		}
	}
	ts = ts.from(1)
	for ts.at(0).is("low_priority", "high_priority", "delayed", "ignore", "into", "only") {
		ts = ts[1:]
	}

	var parts []string
	for more := true; more && ts.at(0).name() != ""; ts = ts.from(2) {
		part := ts[0].text
		if ts[0].kind == quotedName {
			part = g.nameQuote() + part + g.nameQuote()
		}
		parts = append(parts, part)
		target.Table = ts[0].name()
		more = ts.at(1).is(".")
	}
	target.Name = strings.Join(parts, ".")
	return target, len(parts) > 0
}

func (postgres) nameQuote() string { return `"` }
func (mysql) nameQuote() string    { return "`" }

// Names yields the identifiers and keywords of the statements, in lower case and with repetitions.
func (t Traits) Names() iter.Seq[string] {
	return func(yield func(string) bool) {
		for _, ts := range t.statements {
			for _, token := range ts {
				if name := token.name(); name != "" && !token.isConstant() && !yield(name) {
					return
				}
			}
		}
	}
}

// HasFrom reports whether a statement has the keyword FROM.
func (t Traits) HasFrom() bool { return t.has("from") }

// MayUseTemporaryTable reports whether a query has a construct for which MySQL may fill an internal temporary table.
func (t Traits) MayUseTemporaryTable() bool {
	selects := 0
	for name := range t.Names() {
		if name == "select" {
			selects++
		}
	}
	return selects > 1 || t.has("group", "group_concat", "distinct", "join", "over")
}

func (t Traits) has(keywords ...string) bool {
	return slices.ContainsFunc(t.statements, func(ts tokens) bool {
		return slices.ContainsFunc(ts, func(token token) bool { return token.is(keywords...) })
	})
}
