package pgschema

// This hazard in stored code takes more than one regular expression to recognize. The source is in lower case.

import (
	"regexp"

	"github.com/concordat-tx/concordat/participant/schema"
)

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
