package mysql

import (
	"regexp"
	"slices"
	"strings"
)

// A name identifies a table, view or routine, in lower case.
type name struct{ database, object string }

// references are the objects that a statement or the body of a routine may use. The lists may include objects that are
// not used, but never omit one that is.
type references struct {
	tables []name // also views
	words  []name // every name outside strings and comments; any of them may be a routine
	// inexact means that the text could not be parsed reliably. Then words has all its words, which may name anything.
	inexact bool
}

var (
	// unreadable matches what depends on the server's version or sql_mode, or runs a string: an executable comment, a
	// backslash before a quote, and dynamic SQL.
	unreadable = regexp.MustCompile(`/\*m?!|\\['"]|\bprepare\b|\bexecute\b`)

	plainWord  = regexp.MustCompile(`[\w$\x{80}-\x{10FFFF}]+`)
	comment    = `/\*(?s:.*?)\*/|#.*|--\n|--[\x00-\x20\x7f].*`
	identifier = regexp.MustCompile("`(?:[^`]|``)*`" + `|"(?:[^"]|"")*"|` + plainWord.String()) // with ANSI_QUOTES, "…" is a name
	dottedName = `(?:` + identifier.String() + `)(?:\.(?:` + identifier.String() + `))*(?:\.\*)?`
	number     = regexp.MustCompile(`^\d[\d.a-fx]*$`)

	// token matches a comment, a name, or else a string, a variable or a punctuation character. The first two are its groups.
	token = regexp.MustCompile(`(` + comment + `)|(` + dottedName + `)|'[^']*'|@[\w$.]+|\S`)
)

// The keywords that begin a clause. All are reserved, so an unquoted one is never a name.
var (
	tableLists = strings.Fields("from join straight_join update") // tables with commas between them, also in parentheses
	oneTable   = strings.Fields("insert replace into table")      // parentheses after it have columns
	conditions = strings.Fields("on")                             // a comma continues the list of tables
	noTables   = strings.Fields("select set where group order having limit values ;")

	clauses = slices.Concat(tableLists, oneTable, conditions, noTables)
)

// findReferences reads just enough of MariaDB's and MySQL's SQL to tell a table from a column or a string: it follows
// the clause that each name is in. A name without a database belongs to the given database.
func findReferences(sql, database string) (found references) {
	sql = strings.ToLower(sql)
	tokens := tokenize(sql)
	if unreadable.MatchString(sql) || slices.ContainsFunc(tokens, sqlToken.isAmbiguous) {
		return allWords(sql)
	}

	var clause string
	var outer []string // the clauses around the open parentheses
	for i, t := range tokens {
		var previous, next string
		if i > 0 {
			previous = tokens[i-1].text
		}
		if i+1 < len(tokens) {
			next = tokens[i+1].text
		}

		switch {
		case t.text == "(":
			outer = append(outer, clause)
			hasJoinColumns := previous == "using" && clause == "join"
			if hasJoinColumns || !slices.Contains(tableLists, clause) {
				clause = ""
			}
		case t.text == ")" && len(outer) > 0:
			clause = outer[len(outer)-1]
			outer = outer[:len(outer)-1]
		case t.text == "," && slices.Contains(conditions, clause):
			clause = "from"
		case t.text == "update" && previous == "key": // ON DUPLICATE KEY UPDATE
			clause = "set"
		case slices.Contains(clauses, t.text):
			isFunction := next == "(" && (slices.Contains(oneTable, t.text) || t.text == "values" && clause == "on") // REPLACE(…)
			isIndexHint := previous == "for" && (t.text == "order" || t.text == "group")                             // USE INDEX FOR ORDER BY
			if !isFunction && !isIndexHint {
				clause = t.text
			}
		case len(t.parts) > 0:
			object := name{database, unquote(t.parts[0])}
			if len(t.parts) > 1 {
				found.words = append(found.words, object) // MariaDB lists the routines of a package under the package's name
				object = name{unquote(t.parts[0]), unquote(t.parts[1])}
			}
			found.words = append(found.words, object)
			if slices.Contains(tableLists, clause) || slices.Contains(oneTable, clause) {
				found.tables = append(found.tables, object)
			}
		}
	}
	return found
}

// allWords returns the references of a text that cannot be parsed reliably.
func allWords(sql string) references {
	sql = strings.ToLower(sql)
	found := references{inexact: true}
	for _, word := range plainWord.FindAllString(sql, -1) {
		// The server executes /*!50000name*/.
		found.words = append(found.words, name{object: word}, name{object: strings.TrimLeft(word, "0123456789")})
	}
	for _, t := range tokenize(sql) {
		for _, part := range t.parts {
			found.words = append(found.words, name{object: unquote(part)}) // a quoted name may have several words
		}
	}
	return found
}

// sqlToken is a name with its qualifiers, or anything else that is not a comment.
type sqlToken struct {
	text  string   // as written, so that a name such as order.id is not a keyword
	parts []string // the identifiers between its dots, with their quotes; nil unless it may be a name
}

func tokenize(sql string) (tokens []sqlToken) {
	for _, match := range token.FindAllStringSubmatch(sql, -1) {
		if isComment := match[1] != ""; !isComment {
			tokens = append(tokens, sqlToken{match[0], identifier.FindAllString(match[2], -1)})
		}
	}
	return tokens
}

// isAmbiguous reports whether the server may tokenize the text around t differently, and find a keyword or a table there.
func (t sqlToken) isAmbiguous() bool {
	switch {
	case t.text == ".", t.text == `\`: // shop . log, IGNORE .log, \NJOIN
		return true
	case t.text[0] >= '0' && t.text[0] <= '9': // 1.0JOIN
		return !number.MatchString(t.text)
	}
	return len(t.parts) > 1 && !isQuoted(t.parts[0]) && isQuoted(t.parts[1]) // IGNORE.`log`
}

func isQuoted(part string) bool { return part[0] == '`' || part[0] == '"' }

func unquote(part string) string {
	if !isQuoted(part) {
		return part
	}
	quote := part[:1]
	return strings.ReplaceAll(part[1:len(part)-1], quote+quote, quote)
}
