package kvop

import (
	"fmt"
	"strconv"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/strictjson"
)

// Result is the result of one Get. Value is zero if the key does not exist.
type Result struct {
	Key    string `json:"key"`
	Exists bool   `json:"exists"`
	Value  Value  `json:"value"`
}

// EncodeResults returns a branch's result, {"results": [{"key", "exists", "value"}…]}, or nil if results is empty.
// It does not check fsm.MaxResultBytes.
func EncodeResults(results []Result) []byte {
	if len(results) == 0 {
		return nil
	}
	return append(appendList([]byte(`{"results":`), results, Result.appendJSON), '}')
}

func (r Result) appendJSON(b []byte) []byte {
	b = appendString(append(b, `{"key":`...), r.Key)
	b = strconv.AppendBool(append(b, `,"exists":`...), r.Exists)
	if r.Exists {
		b = r.Value.AppendJSON(append(b, `,"value":`...))
	}
	return append(b, '}')
}

// ParseResults is the inverse of EncodeResults. Errors are of type *fsm.FieldError.
func ParseResults(result []byte) ([]Result, error) {
	if len(result) == 0 {
		return nil, nil
	}
	var r struct {
		Results []Result `json:"results"`
	}
	if err := strictjson.Unmarshal("result", result, fsm.MaxResultBytes, &r); err != nil {
		return nil, err
	}
	for i, one := range r.Results {
		if one.Exists != (one.Value.typ != 0) {
			return nil, badField(fmt.Sprintf("results[%d]", i), "a value if and only if it exists", one.Value.Type().String())
		}
	}
	return r.Results, nil
}

// ParseValue decodes one JSON value, such as the value_json of a read. Errors are of type *fsm.FieldError.
func ParseValue(data []byte, maxBytes int) (v Value, err error) {
	err = strictjson.Unmarshal("value", data, maxBytes, &v)
	return v, err
}
