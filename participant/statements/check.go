package statements

import (
	"fmt"
	"regexp"
	"strings"

	"github.com/concordat-tx/concordat/rpc/strictjson"
)

// UnsupportedError reports a statement that cannot be part of a branch.
type UnsupportedError struct {
	Field string
	Word  string // the offending keyword or table
	Hint  string // what to do instead
}

func (e *UnsupportedError) Error() string {
	return fmt.Sprintf("%s: %s cannot be part of a branch: %s", e.Field, e.Word, e.Hint)
}

const (
	hintControl = "the coordinator begins and ends the transaction, so leave it out"
	hintSchema  = "change the schema before submitting the transaction"
	hintLock    = "lock rows with SELECT … FOR UPDATE"
	hintSession = "a session serves many branches: set it for the role or the database"
	hintOther   = "use SELECT, INSERT, UPDATE, DELETE, MERGE, REPLACE, VALUES, TABLE, WITH or CALL"
	hintComment = "PostgreSQL and MariaDB parse it differently, so remove it"
)

// hints maps allowed keywords to "" and common forbidden ones to a hint. Unlisted keywords are rejected too.
var hints = map[string]string{}

func init() {
	for hint, words := range map[string]string{
		"":          "SELECT INSERT UPDATE DELETE MERGE REPLACE VALUES TABLE WITH CALL",
		hintControl: "BEGIN START COMMIT END ROLLBACK ABORT SAVEPOINT RELEASE PREPARE XA",
		hintSchema:  "CREATE ALTER DROP TRUNCATE RENAME GRANT REVOKE REINDEX VACUUM ANALYZE OPTIMIZE COMMENT",
		hintLock:    "LOCK UNLOCK",
		hintSession: "SET RESET DISCARD USE LISTEN NOTIFY UNLISTEN",
	} {
		for _, word := range strings.Fields(words) {
			hints[word] = hint
		}
	}
}

// journal matches the journal's tables. The check catches mistakes; it is not a security boundary.
var journal = regexp.MustCompile("(?i)\\bconcordat[\"`]?\\s*\\.\\s*[\"`]?(participant|entry|overlay)\\b|\\bconcordat_(participant|entry|overlay|open)\\b")

// Check returns an *UnsupportedError if a statement cannot be part of a branch. field names the statement.
func Check(field, sql string) error {
	if name := journal.FindString(sql); name != "" {
		return &UnsupportedError{field, name, "the table belongs to Concordat's journal"}
	}
	word, ambiguous := FirstWord(sql)
	if ambiguous {
		return &UnsupportedError{field, "the leading comment", hintComment}
	}
	hint, known := hints[word]
	switch {
	case known && hint == "":
		return nil
	case !known:
		hint = hintOther
	}
	if word == "" {
		word = "a statement starting with " + strictjson.Clip(fmt.Sprintf("%q", strings.TrimSpace(sql)))
	}
	return &UnsupportedError{field, word, hint}
}

// FirstWord returns the first keyword of sql in upper case, skipping white space, comments and parentheses.
// ambiguous reports a leading comment that MariaDB executes, or that ends elsewhere in PostgreSQL.
func FirstWord(sql string) (word string, ambiguous bool) {
	for {
		sql = strings.TrimLeft(sql, " \t\r\n\f\v(")
		switch {
		case strings.HasPrefix(sql, "/*!"), strings.HasPrefix(sql, "/*M!"):
			return "", true
		case strings.HasPrefix(sql, "/*"):
			comment, rest, _ := strings.Cut(sql[2:], "*/")
			// PostgreSQL nests comments and MariaDB does not. "/*/" opens a nested one too.
			if strings.Contains(comment+"*", "/*") {
				return "", true
			}
			sql = rest
		case strings.HasPrefix(sql, "--"), strings.HasPrefix(sql, "#"):
			line, rest, _ := strings.Cut(sql, "\n")
			if strings.Contains(strings.TrimRight(line, "\r"), "\r") { // only PostgreSQL ends the comment there
				return "", true
			}
			sql = rest
		default:
			notLetter := func(r rune) bool { return r < 'A' || r > 'Z' && r < 'a' || r > 'z' }
			if i := strings.IndexFunc(sql, notLetter); i >= 0 {
				sql = sql[:i]
			}
			return strings.ToUpper(sql), false
		}
	}
}
