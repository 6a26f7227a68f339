package statements

import (
	"encoding/base64"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"fmt"
	"slices"
	"unicode/utf8"

	"github.com/concordat-tx/concordat/fsm"
)

// Value is one value of a result, as JSON. nil stands for NULL.
type Value = jsontext.Value

// Text encodes s as a string, or like Bytes if it is not valid UTF-8.
func Text(s string) Value {
	if !utf8.ValidString(s) {
		return Bytes([]byte(s))
	}
	quoted, _ := jsontext.AppendQuote(nil, s) // it fails only if s is not UTF-8
	return quoted
}

// Bytes encodes b as {"base64": "…"}.
func Bytes(b []byte) Value { return Value(`{"base64":"` + base64.StdEncoding.EncodeToString(b) + `"}`) }

// Results builds the result of a branch. Its errors are of type *resource.Refusal. The zero value is ready.
type Results struct {
	list  []result
	bytes int // of all values
}

// result holds the rows of one statement.
type result struct {
	Statement int       `json:"statement"`
	Columns   []string  `json:"columns"`
	Rows      [][]Value `json:"rows"`
}

var tooLarge = fmt.Sprintf("at most %d bytes (select fewer rows or columns)", fsm.MaxResultBytes)

// Open starts the result set of the statement with the given index.
func (r *Results) Open(statement int, columns []string) {
	r.list = append(r.list, result{Statement: statement, Columns: columns})
}

// Row appends a row to the current result set. It fails once the values exceed fsm.MaxResultBytes.
func (r *Results) Row(values []Value) error {
	last := &r.list[len(r.list)-1]
	last.Rows = append(last.Rows, slices.Clone(values))
	for _, v := range values {
		r.bytes += max(1, len(v))
	}
	if r.bytes > fsm.MaxResultBytes {
		return invalid(fmt.Sprintf("statements[%d]: result", last.Statement), tooLarge, "more")
	}
	return nil
}

// Encode returns the result as JSON, or nil if there is no result set. It fails above fsm.MaxResultBytes.
func (r *Results) Encode() ([]byte, error) {
	if r.list == nil {
		return nil, nil
	}
	b, err := json.Marshal(map[string][]result{"results": r.list})
	if err == nil && len(b) > fsm.MaxResultBytes {
		return nil, invalid("result", tooLarge, "more")
	}
	return b, err
}

// Error is the failure of one statement of a payload.
type Error struct {
	Index int
	Err   error
}

func (e *Error) Error() string { return fmt.Sprintf("statements[%d]: %v", e.Index, e.Err) }
func (e *Error) Unwrap() error { return e.Err }

// Run parses a payload, calls execute for each statement until one fails, and returns the encoded results.
func Run(payload []byte, execute func(i int, s Statement, results *Results) error) ([]byte, error) {
	list, err := Parse(payload)
	if err != nil {
		return nil, err
	}
	var results Results
	for i, s := range list {
		if err := execute(i, s, &results); err != nil {
			return nil, &Error{i, err}
		}
	}
	return results.Encode()
}
