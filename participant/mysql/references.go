package mysql

import (
	"regexp"
	"slices"
	"strings"
)

// A name is that of a table, view or routine, in lower case.
type name struct{ database, object string }

// references are the objects that a statement or the body of a routine may use. They may be too many, but never too few.
type references struct {
	tables []name // also views
	words  []name // every name outside strings and comments; any of them may be a routine
	// inexact means that the text could not be read for sure. Then words has all its words, which may name anything.
	inexact bool
}

var (
	// unreadable matches what depends on the server's version or sql_mode, or runs a string: an executable comment, a
	// backslash before a quote, and dynamic SQL.
	unreadable = regexp.MustCompile(`/\*m?!|\\['"]|\bprepare\b|\bexecute\b`)

	plainWord  = regexp.MustCompile(`[\w$\x{80}-\x{10FFFF}]+`)
	comment    = `/\*(?s:.*?)\*/|#.*|--\n|--[\x00-\x20\x7f].*`
	identifier = "`(?:[^`]|``)*`" + `|"(?:[^"]|"")*"|` + plainWord.String() // with ANSI_QUOTES, "…" is a name

	// token matches a comment, an identifier, or else a string, a variable or a sign. The first two are its groups.
	token = regexp.MustCompile(`(` + comment + `)|(` + identifier + `)|'[^']*'|@[\w$.]+|\S`)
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
// the clause that each name is in. A name without a database belongs to this one.
func findReferences(sql, database string) (found references) {
	sql = strings.ToLower(sql)
	tokens := tokenize(sql)
	if unreadable.MatchString(sql) {
		found.inexact = true
		for _, word := range plainWord.FindAllString(sql, -1) {
			// The server executes /*!50000name*/.
			found.words = append(found.words, name{object: word}, name{object: strings.TrimLeft(word, "0123456789")})
		}
		for _, t := range tokens {
			found.words = append(found.words, t.name) // a quoted name may have several words
		}
		return found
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
			clause, outer = outer[len(outer)-1], outer[:len(outer)-1]
		case t.text == "," && slices.Contains(conditions, clause):
			clause = "from"
		case t.text == "update" && previous == "key": // ON DUPLICATE KEY UPDATE
			clause = "set"
		case slices.Contains(clauses, t.text):
			isFunction := next == "(" && slices.Contains(oneTable, t.text)       // REPLACE(…)
			isOption := previous == "for" && t.text != "select" && t.text != ";" // FOR UPDATE, USE INDEX FOR ORDER BY
			if !isFunction && !isOption {
				clause = t.text
			}
		case t.name.object != "":
			if t.name.database == "" {
				t.name.database = database
			}
			found.words = append(found.words, t.name)
			if slices.Contains(tableLists, clause) || slices.Contains(oneTable, clause) {
				found.tables = append(found.tables, t.name)
			}
		}
	}
	return found
}

// sqlToken is a name with its qualifier, or anything else that is not a comment.
type sqlToken struct {
	text string // as written; "" for a qualified name, which is never a keyword
	name name   // zero unless it may be a name
}

func tokenize(sql string) (tokens []sqlToken) {
	for _, match := range token.FindAllStringSubmatch(sql, -1) {
		text, isComment, isName := match[0], match[1] != "", match[2] != ""
		last := len(tokens) - 1
		isQualified := last >= 1 && tokens[last].text == "." && tokens[last-1].name.object != ""

		switch {
		case isComment:
		case !isName:
			tokens = append(tokens, sqlToken{text: text})
		case isQualified && !slices.Contains(clauses, tokens[last-1].text): // MariaDB accepts "INTO .t"
			tokens = append(tokens[:last-1], sqlToken{name: name{tokens[last-1].name.object, unquote(text)}})
		default:
			tokens = append(tokens, sqlToken{text, name{object: unquote(text)}})
		}
	}
	return tokens
}

func unquote(identifier string) string {
	if quote := identifier[:1]; quote == "`" || quote == `"` {
		return strings.ReplaceAll(identifier[1:len(identifier)-1], quote+quote, quote)
	}
	return identifier
}
