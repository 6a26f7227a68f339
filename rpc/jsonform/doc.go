// Package jsonform converts requests from JSON and responses to JSON, for the HTTP API and the CLI.
//
//	request.go   decodes a request body
//	query.go     decodes a URL's query string
//	response.go  encodes a response
//
// Field and enum names are those of the proto files. Unlike in protojson, payloads and results are embedded
// as raw JSON, and durations in requests use Go's syntax, such as "1m30s". 64-bit integers are strings in
// responses, and numbers or strings in requests. Unknown, duplicate, mistyped or null fields and trailing data
// are rejected with a *fsm.FieldError.
package jsonform
