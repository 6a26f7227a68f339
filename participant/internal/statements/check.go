package statements

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/internal/strictjson"
	"github.com/concordat-tx/concordat/participant/internal/abort"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func unsupported(field, what, hint string) error {
	return abort.Errorf(pb.Reason_UNSUPPORTED, "%s: %s cannot be part of a branch: %s", field, what, hint)
}

const (
	hintControl = "the coordinator begins and ends the transaction, so leave it out"
	hintSchema  = "change the schema before submitting the transaction"
	hintLock    = "lock rows with SELECT … FOR UPDATE"
	hintSession = "a session serves many branches: set it for the role or the database"
	hintOther   = "use SELECT, INSERT, UPDATE, DELETE, MERGE, REPLACE, VALUES, TABLE, WITH or CALL"
	hintComment = "PostgreSQL and MariaDB parse it differently, so remove it"
)

var allowed = strings.Fields("SELECT INSERT UPDATE DELETE MERGE REPLACE VALUES TABLE WITH CALL")

// forbidden lists common forbidden keywords by their hint. All others get hintOther.
var forbidden = map[string]string{
	hintControl: "BEGIN START COMMIT END ROLLBACK ABORT SAVEPOINT RELEASE PREPARE XA",
	hintSchema:  "CREATE ALTER DROP TRUNCATE RENAME GRANT REVOKE REINDEX VACUUM ANALYZE OPTIMIZE COMMENT",
	hintLock:    "LOCK UNLOCK",
	hintSession: "SET RESET DISCARD USE LISTEN NOTIFY UNLISTEN",
}

// journal matches the journal's tables. The check catches mistakes; it is not a security boundary.
var journal = regexp.MustCompile("(?i)\\bconcordat[\"`]?\\s*\\.\\s*[\"`]?(participant|entry|overlay)\\b|\\bconcordat_(participant|entry|overlay|open)\\b")

// Check returns a *resource.Refusal if a statement cannot be part of a branch. field names the statement.
func Check(field, sql string) error {
	if name := journal.FindString(sql); name != "" {
		return unsupported(field, name, "the table belongs to Concordat's journal")
	}
	word, ambiguous := FirstWord(sql)
	if ambiguous {
		return unsupported(field, "the leading comment", hintComment)
	}
	if slices.Contains(allowed, word) {
		return nil
	}
	for hint, words := range forbidden {
		if slices.Contains(strings.Fields(words), word) {
			return unsupported(field, word, hint)
		}
	}
	if word == "" {
		word = "a statement starting with " + strictjson.Clip(fmt.Sprintf("%q", strings.TrimSpace(sql)))
	}
	return unsupported(field, word, hintOther)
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
