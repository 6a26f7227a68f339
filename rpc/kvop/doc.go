// Package kvop parses and encodes the JSON payloads and results of the embedded KV store's branches, such as
// {"ops": [{"op": "add", "key": "acct/ann", "delta": -120, "min": 0}]}. Parsing is strict (see strictjson), so
// that all processes interpret a payload in the same way.
//
//	op.go      Op, its limits and its encoding
//	parse.go   decodes and validates a payload
//	value.go   Value: a string, an integer or a list
//	result.go  the results of a branch's Get operations
package kvop
