// Package kvop parses and encodes the JSON payloads and results of the embedded KV store's branches.
//
// A payload looks like {"ops": [{"op": "add", "key": "acct/ann", "delta": -120, "min": 0}]}. Parsing is strict (see
// strictjson), so that all processes interpret a payload in the same way.
package kvop
