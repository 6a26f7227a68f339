package pgschema

// Two hazards in stored code take more than one regular expression to recognize. Both functions take source in lower case.

import (
	"regexp"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/participant/schema"
)

var (
	// handlerHead matches the start of a handler in PL/pgSQL, and its conditions.
	handlerHead = regexp.MustCompile(`(?:\bexception|;|\bthen)\s+when\s+((?:\w+|sqlstate\s+'+\w+'+)(?:\s+or\s+(?:\w+|sqlstate\s+'+\w+'+))*)\s+then\b`)
	// ownError matches the conditions that include an error which only Concordat may have caused: a lock timeout, or a
	// write in a read-only savepoint.
	ownError = regexp.MustCompile(`\b(others|lock_not_available|object_not_in_prerequisite_state|55p03|55000|read_only_sql_transaction|invalid_transaction_state|25006|25000)\b`)
	// raiseOrBranch matches a statement that raises an error, or else the first word of one that could avoid a later RAISE.
	raiseOrBranch = regexp.MustCompile(`(?:^|;)\s*(?:(raise\s*(?:;|''|(?:exception|using|sqlstate)\b))|(?:if|case|begin|declare|loop|for|foreach|while|return|exit|continue|when|end)\b)`)
	// otherHandler matches the keywords with which Python, Perl, Tcl and JavaScript catch errors.
	otherHandler = regexp.MustCompile(`\b(except|eval|catch)\b`)
)

// hidesLockTimeout reports whether a handler can catch one of Concordat's errors, and does not always raise an error itself.
func hidesLockTimeout(language, source string) bool {
	switch language {
	case "c", "internal":
		return false
	case "sql", "plpgsql":
	default:
		return otherHandler.MatchString(source)
	}

	whole, _ := strip(source)
	source = whole
	for {
		head := handlerHead.FindStringSubmatchIndex(source)
		if head == nil {
			return false
		}

		conditions := source[head[2]:head[3]]
		start := len(whole) - len(source) + head[2]
		source = source[head[1]-len("then"):] // an empty handler is followed by the next one's head
		if ownError.MatchString(conditions) && !onlyComputes(whole[max(0, start-maxHandlerLength):start]) {
			_, body := strip(source[len("then"):min(len(source), maxHandlerLength)])
			if next := raiseOrBranch.FindStringSubmatch(body); next == nil || next[1] == "" {
				return true
			}
		}
	}
}

// maxHandlerLength is how far hidesLockTimeout looks from a handler, so that its time is linear in the length of the source.
const maxHandlerLength = 4096

var (
	lastBlock    = regexp.MustCompile(`(?s).*(?:^|;|>>|\b(?:begin|then|else|loop)\b)\s*begin\b(.*)`)
	statementEnd = regexp.MustCompile(`;|\b(?:then|else)\b`)
	// computation matches the start of a statement that only evaluates expressions. It does not match the END of a block.
	computation = regexp.MustCompile(`^\s*(?:$|(?:select|perform|return|if|elsif|end\s+if|null|raise|exception\s+when|when)\b|[\w.]+\s*:?=)`)
	// beyondValues matches what could reach a table, and the quotes that suggest that the block began in a string.
	beyondValues = regexp.MustCompile(`\b(?:from|table|query)\b|['"]|\$\D`)
	anyCall      = regexp.MustCompile(`([^\s(),:;=<>|+*/-]+)\s*\(`)

	// harmlessCalls are the words before a parenthesis that usually appear in a cast or a lookup of a setting.
	harmlessCalls = strings.Fields(`and cast coalesce current_setting elsif if in lower not nullif numeric or return select
		to_date to_number to_timestamp trim upper varchar`)
)

// onlyComputes reports whether the block whose handler follows the text can neither wait for a lock nor write. Such blocks
// are common, because a handler is the usual way to try a cast.
func onlyComputes(text string) bool {
	match := lastBlock.FindStringSubmatch(text)
	if match == nil {
		return false
	}
	_, block := strip(match[1])
	block = strings.ReplaceAll(block, "''", " 0 ")

	isUnknownCall := func(call []string) bool {
		return !slices.Contains(harmlessCalls, strings.TrimPrefix(call[1], "pg_catalog."))
	}
	isOtherStatement := func(statement string) bool { return !computation.MatchString(statement) }
	return !beyondValues.MatchString(block) && !slices.ContainsFunc(anyCall.FindAllStringSubmatch(block, -1), isUnknownCall) &&
		!slices.ContainsFunc(statementEnd.Split(block, -1), isOtherStatement)
}

const (
	callOfTransactionID = `(?:pg_catalog\s*\.\s*)?(?:txid_current|pg_current_xact_id)(?:_if_assigned)?\s*\(\s*\)`
	comparison          = `\s*(?:=|<>|!=|\sis\s+(?:not\s+)?distinct\s+from\s)\s*`
)

var (
	transactionID         = regexp.MustCompile(`\b` + callOfTransactionID)
	comparesTransactionID = regexp.MustCompile(`\b(?:where|and|or|if|elsif|when|on)\s+\(*[\w."]+(?:::\w+)*` + comparison + `\(*` + callOfTransactionID +
		`|\b` + callOfTransactionID + `(?:::\w+)*` + comparison)
	usesIDAsKey = regexp.MustCompile(`\bxmin\b|\bon\s+conflict\b`)
)

// recognizesOwnTransaction reports whether code compares something with the id of its transaction. Merely storing the id,
// as an audit trigger does, is harmless.
func recognizesOwnTransaction(text string) bool {
	return transactionID.MatchString(text) && (comparesTransactionID.MatchString(text) || usesIDAsKey.MatchString(text))
}

var ownTransaction = schema.Finding{
	Category: schema.WrongData, Name: schema.OwnTransaction, Subject: "code that recognizes its own transaction", Page: schema.Manual("guides/postgres.md#transaction-ids"),
	Consequence: "all local transactions of a request have the same id, and the xmin of their rows is another one, so this code takes the wrong rows for its own",
	Fix:         "recognize the transaction's rows by a value that it sets with SET LOCAL, or keep distributed transactions away from this code",
}
