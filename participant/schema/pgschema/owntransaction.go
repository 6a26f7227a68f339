package pgschema

// This hazard in stored code takes more than one regular expression to recognize. The source is in lower case.

import (
	"regexp"
	"slices"

	"github.com/concordat-tx/concordat/participant/schema"
)

const (
	callOfTransactionID = `(?:pg_catalog\s*\.\s*)?(?:txid_current|pg_current_xact_id)(?:_if_assigned)?\s*\(\s*\)`
	startOfTransaction  = `(?:(?:pg_catalog\s*\.\s*)?(?:now|transaction_timestamp)\s*\(\s*\)|(?:current_timestamp|localtimestamp)\b)`
	condition           = `\b(?:where|and|or|if|elsif|when|on)\s+(?:not\s+)?\(*`
	comparison          = `\s*(?:=|<>|!=|\sis\s+(?:not\s+)?distinct\s+from\s)\s*`
)

var (
	transactionID         = regexp.MustCompile(`\b` + callOfTransactionID)
	comparesTransactionID = regexp.MustCompile(condition + `[\w."]+(?:::\w+)*` + comparison + `\(*` + callOfTransactionID +
		`|\b` + callOfTransactionID + `(?:::\w+)*` + comparison)
	usesIDAsKey = regexp.MustCompile(`\bxmin\b|\bon\s+conflict\b`)

	// A time with a cast or an offset is not the transaction's own.
	comparesStart = regexp.MustCompile(condition + `[\w."]+` + comparison + startOfTransaction + `\s*(?:$|[;),\w])|` + condition + startOfTransaction + comparison)
	setsToStart   = regexp.MustCompile(`(\w+)"?\s*:?=\s*` + startOfTransaction + `\s*(?:$|[;),\w])`)
	precedesStart = regexp.MustCompile(`(\w+)"?\s*(?:<|>=)\s*` + startOfTransaction + `\s*(?:$|[;),\w])`)
)

// recognizesOwnTransaction reports whether code compares something with the id or the start of its transaction. Merely
// storing either, as an audit trigger does, is harmless.
func recognizesOwnTransaction(text string) bool {
	return transactionID.MatchString(text) && (comparesTransactionID.MatchString(text) || usesIDAsKey.MatchString(text)) ||
		comparesStart.MatchString(text) || ordersOwnStamp(text)
}

// ordersOwnStamp reports whether code sets a column to now(), and also asks whether that column is earlier.
func ordersOwnStamp(text string) bool {
	stamped := setsToStart.FindAllStringSubmatch(text, -1)
	return len(stamped) > 0 && slices.ContainsFunc(precedesStart.FindAllStringSubmatch(text, -1), func(compared []string) bool {
		return slices.ContainsFunc(stamped, func(set []string) bool { return set[1] == compared[1] })
	})
}

var ownTransaction = schema.Finding{
	Category: schema.WrongData, Name: schema.OwnTransaction, Subject: "code that recognizes its own transaction", Page: schema.Manual("guides/postgres.md#transaction-ids"),
	Consequence: "all local transactions of a request have the same id and the same now(), and the xmin of their rows is another one, so this code takes the wrong rows for its own",
	Fix:         "recognize the transaction's rows by a value that it sets with SET LOCAL, or keep distributed transactions away from this code",
}
