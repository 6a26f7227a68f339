// Package statements parses the payloads of the SQL agents and encodes their results.
//
//	{"statements": [{"sql": "UPDATE acct SET balance = balance - $1 WHERE id = $2", "args": [120, "ann"], "rows": 1}]}
//
//	{"results": [{"statement": 0, "columns": ["id", "balance"], "rows": [["ann", 880]]}]}
//
// Placeholders use the database's syntax. An argument is a string, a 64-bit integer, true, false, null, or bytes
// as {"base64": "AP8="}. Other types (decimals, times, JSON, arrays) are strings in the database's notation.
// Results use the same encoding, so any result value is a valid argument. "rows" is the number of rows that the
// statement must affect or return.
package statements
