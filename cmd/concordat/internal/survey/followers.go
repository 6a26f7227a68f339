package survey

// A follower is a query that resumes after the highest id or timestamp that it has seen. It skips a row that becomes visible
// after a later one, which a distributed transaction makes likely. Only the text of a query is known, so this matches text.

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
)

// A Follower is a query that seems to follow a table that requests write.
type Follower struct {
	Table, Column string
	Site          string // the line of the application; empty if the library does not know it
	SQL           string // without its constants, which may be personal data
}

// Excerpt returns the query without a long list of columns, and at most 200 characters of the rest.
func (f Follower) Excerpt() string {
	return fmt.Sprintf("%.200s", longColumnList.ReplaceAllString(f.SQL, "$1 … $2"))
}

var longColumnList = regexp.MustCompile(`(?i)^(select) [^()]{60,}? (from )`)

const (
	name      = `[\pL_][\pL\pN_$]*`
	qualified = `(?:(?:` + name + `\.)?(` + name + `)\.)?(` + name + `)` // captures the last two parts
	value     = `(?:\?|\(+ ?(?:\?|select\b)|(?:cast|coalesce|to_timestamp|from_unixtime) ?\( ?\?|(?:timestamp|timestamptz|date) \?)`
)

var (
	// token matches a quoted name, a comment, a constant or a placeholder.
	token      = regexp.MustCompile(`(?s)"[^"]*"|\x60[^\x60]*\x60|--[^\n]*|/\*.*?\*/|'(?:[^'\\]|\\.|'')*'|\$\d+|%(?:\(\w+\))?[sbt]\b|::|\B:` + name + `|\b\d[\d.]*`)
	fromClause = regexp.MustCompile(`(?i)\bfrom\b.*`)
	spaces     = regexp.MustCompile(`\s+`)

	writes = regexp.MustCompile(`(?i)\b(?:(?:insert|replace|merge)(?: ignore| low_priority)*(?: into)?|(for |key |do )?update(?: ignore| low_priority| only)*) ` + qualified)
	source = regexp.MustCompile(`(?i)(?:\b(?:from|join)|,)[ (]*(?:only )?` + qualified + `(?: (?:as )?(` + name + `))??(?:[,);]|$| (?:on|using|where|join|inner|left|right|full|cross|order|group|limit|union|for|use|force)\b)`)

	// Each of these captures a column with its qualifier.
	maximum = regexp.MustCompile(`(?i)\bmax ?\( ?` + qualified + ` ?\)`)
	last    = regexp.MustCompile(`(?i)\border by ` + qualified + ` desc\b[^()]*\b(?:limit|fetch first) `)
	after   = regexp.MustCompile(`(?i)` + qualified + `(?:(?:, ?[\pL\pN_$.]+)*\))? ?>=? ?` + value)
	before  = regexp.MustCompile(`(?i)\? ?<=? ?` + qualified)
	order   = regexp.MustCompile(`(?i)\border by ` + qualified)

	position = regexp.MustCompile(`(?i:(?:^|_)(?:id|pk|seq|no|num|at|on|ts)$|sequence|serial|number|revision|version|offset|position|time|date|stamp|created|modified|changed)|[a-z](?:Id|ID|No|At|On)$`)
	deadline = regexp.MustCompile(`(?i)expir|until|deadline|(?:^|_)due`)
)

// outline returns a statement with ? for each constant and placeholder, and without quotes, comments and repeated spaces.
func outline(sql string) string {
	sql = token.ReplaceAllStringFunc(sql, func(found string) string {
		switch {
		case found[0] == '"', found[0] == '`':
			return found[1 : len(found)-1]
		case found[0] == '-', found[0] == '/':
			return " "
		case found == "::":
			return found
		}
		return "?"
	})
	return strings.TrimSpace(spaces.ReplaceAllString(sql, " "))
}

// followers returns those among the records of statements.
func followers(statements []record) []Follower {
	written := map[string]bool{}
	for _, r := range statements {
		if r.Request == "" {
			continue
		}
		for _, match := range writes.FindAllStringSubmatch(outline(r.SQL), -1) {
			if isClause := match[1] != ""; !isClause {
				written[strings.ToLower(match[3])] = true
			}
		}
	}

	found := map[Follower]bool{}
	for _, r := range statements {
		text := outline(r.SQL)
		if !strings.Contains(strings.ToLower(text), "select") {
			continue
		}
		for _, column := range followedColumns(text) {
			for _, table := range tablesOf(text, column[0]) {
				if written[strings.ToLower(table)] {
					found[Follower{Table: table, Column: column[1], Site: r.Site, SQL: text}] = true
				}
			}
		}
	}
	return slices.SortedFunc(maps.Keys(found), func(a, b Follower) int {
		return cmp.Or(cmp.Compare(a.Table, b.Table), cmp.Compare(a.Column, b.Column), cmp.Compare(a.Site, b.Site), cmp.Compare(a.SQL, b.SQL))
	})
}

// followedColumns returns the qualifier and the name of each column of which a query seeks the highest values. The name
// must suggest an id or a time, unless the query resumes after a value and also sorts by that column.
func followedColumns(text string) (columns [][]string) {
	sorted := order.FindAllStringSubmatch(text, -1)
	for _, pattern := range []*regexp.Regexp{maximum, last, after, before} {
		for _, match := range pattern.FindAllStringSubmatch(text, -1) {
			resumes := (pattern == after || pattern == before) && slices.ContainsFunc(sorted, func(by []string) bool { return by[2] == match[2] })
			if (resumes || position.MatchString(match[2])) && !deadline.MatchString(match[2]) {
				columns = append(columns, match[1:3])
			}
		}
	}
	return columns
}

// tablesOf returns the tables of a query that a qualifier denotes, or all of them if it denotes none.
func tablesOf(text, qualifier string) (tables []string) {
	var all []string
	for rest := fromClause.FindString(text); ; {
		at := source.FindStringSubmatchIndex(rest)
		if at == nil {
			break
		}
		table, alias := rest[at[4]:at[5]], rest[max(at[6], 0):max(at[7], 0)]
		if all = append(all, table); strings.EqualFold(qualifier, cmp.Or(alias, table)) {
			tables = append(tables, table)
		}
		rest = rest[at[5]:] // what ends this source may begin the next
	}

	if len(tables) == 0 {
		return all
	}
	return tables
}
