package kvop

import (
	"cmp"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/strictjson"
)

// operation is an Op as JSON. Fields that are absent are nil.
type operation struct {
	Op     *string `json:"op"`
	Key    *string `json:"key"`
	Value  *Value  `json:"value"`
	Values []Value `json:"values"`
	Delta  *int64  `json:"delta"`
	Min    *int64  `json:"min"`
	Max    *int64  `json:"max"`
	Equals *Value  `json:"equals"`
	Exists *bool   `json:"exists"`
}

// Parse reads and checks a payload. An error is a *fsm.FieldError that names
// the field by its path, such as ops[2].delta, and the limit.
func Parse(payload []byte) ([]Op, error) {
	var p struct {
		Ops []operation `json:"ops"`
	}
	if err := strictjson.Unmarshal("payload", payload, fsm.MaxPayloadBytes, &p); err != nil {
		return nil, err
	}
	if len(p.Ops) == 0 || len(p.Ops) > maxOps {
		return nil, badField("ops", fmt.Sprintf("1 to %d operations", maxOps), fmt.Sprint(len(p.Ops)))
	}
	ops := make([]Op, len(p.Ops))
	elements := 0
	for i := range p.Ops {
		op, err := p.Ops[i].check()
		if fe, ok := errors.AsType[*fsm.FieldError](err); ok {
			return nil, badField(strings.TrimSuffix(fmt.Sprintf("ops[%d].%s", i, fe.Field), "."), fe.Limit, fe.Got)
		}
		ops[i] = op
		elements += len(op.Value.list) + len(op.Values) + len(cmp.Or(op.Equals, &Value{}).list)
	}
	// A branch keeps its operations while it waits for a lock, and an element of 2 bytes takes about 60 in memory.
	if most := 700 + len(payload)/8; elements > most {
		return nil, badField("ops", fmt.Sprintf("at most %d list elements (700, plus one for every 8 bytes of the payload)", most), fmt.Sprint(elements))
	}
	return ops, nil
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

func badField(field, limit, got string) error {
	return &fsm.FieldError{Field: field, Limit: limit, Got: got}
}

// check validates o and converts it to an Op. The field path in an error is relative to the operation.
func (o *operation) check() (Op, error) {
	if o.Op == nil {
		return Op{}, badField("op", "the name of an operation", "nothing")
	}
	op := Op{Kind: Kind(slices.Index(kindNames[:], *o.Op)), Values: o.Values, Min: o.Min, Max: o.Max, Equals: o.Equals, Exists: o.Exists}
	if *o.Op == "" || op.Kind > Check {
		return Op{}, badField("op", "get, put, delete, append, add or check", strictjson.Clip(fmt.Sprintf("%q", *o.Op)))
	}
	if o.Key == nil {
		return Op{}, badField("key", "a string", "nothing")
	}
	op.Key = *o.Key
	for _, f := range [...]struct {
		name string
		set  bool
		of   Kind
		also Kind
	}{
		{"value", o.Value != nil, Put, Append}, {"values", o.Values != nil, Append, 0}, {"delta", o.Delta != nil, Add, 0},
		{"min", o.Min != nil, Add, 0}, {"max", o.Max != nil, Add, 0}, {"equals", o.Equals != nil, Check, 0}, {"exists", o.Exists != nil, Check, 0},
	} {
		if f.set && op.Kind != f.of && op.Kind != f.also {
			return Op{}, badField(f.name, "only the fields of "+op.Kind.String(), "an unknown field")
		}
	}
	err := CheckKey("key", op.Key)
	switch {
	case err != nil:
	case op.Kind == Put && o.Value == nil:
		err = badField("value", "a value", "nothing")
	case op.Kind == Put:
		op.Value = *o.Value
		err = CheckValue("value", op.Value, MaxValueBytes)
	case op.Kind == Append:
		op.Values, err = o.appended()
	case op.Kind == Add && o.Delta == nil:
		err = badField("delta", "an integer", "nothing")
	case op.Kind == Add && o.Min != nil && o.Max != nil && *o.Min > *o.Max:
		err = badField("min", "at most max", fmt.Sprint(*o.Min))
	case op.Kind == Add:
		op.Delta = *o.Delta
	case op.Kind == Check && (o.Equals == nil) == (o.Exists == nil):
		err = badField("", "exactly one of equals and exists", neitherOrBoth(o.Equals != nil))
	case op.Kind == Check && o.Equals != nil:
		err = CheckValue("equals", *o.Equals, MaxValueBytes)
	}
	return op, err
}

// appended returns the elements of an Append, from either value or values.
func (o *operation) appended() ([]Value, error) {
	values := o.Values
	switch {
	case (o.Value == nil) == (o.Values == nil):
		return nil, badField("", "exactly one of value and values", neitherOrBoth(o.Value != nil))
	case o.Value != nil && o.Value.typ == List:
		return nil, badField("value", "a string or a 64-bit integer (values appends several)", "a list")
	case o.Value != nil:
		values = []Value{*o.Value}
	case len(values) == 0:
		return nil, badField("values", "at least one element", "0")
	}
	return values, CheckValue("values", Value{typ: List, list: values}, MaxValueBytes)
}

func neitherOrBoth(both bool) string {
	if both {
		return "both"
	}
	return "neither"
}

// CheckKey checks a key: 1 to 1,024 bytes of valid UTF-8.
func CheckKey(field, key string) error {
	var got string
	switch {
	case key == "" || len(key) > MaxKeyBytes:
		got = fmt.Sprintf("%d bytes", len(key))
	case !utf8.ValidString(key):
		got = "invalid UTF-8"
	default:
		return nil
	}
	return badField(field, fmt.Sprintf("1 to %d bytes of valid UTF-8", MaxKeyBytes), got)
}

// CheckValue checks that v is a UTF-8 string, an integer or a flat list of them, with a Size of at most maxBytes.
func CheckValue(field string, v Value, maxBytes int) error {
	if n := v.Size(); n > maxBytes {
		return badField(field, fmt.Sprintf("at most %d bytes", maxBytes), fmt.Sprintf("%d bytes", n))
	}
	return checkShape(field, v, false)
}

func checkShape(field string, v Value, inList bool) error {
	limit := v.JSONLimit()
	switch {
	case v.typ == 0:
		return badField(field, limit, "nothing")
	case v.typ == List && inList:
		return badField(field, limit, "a list in a list")
	case v.typ == String && !utf8.ValidString(v.text):
		return badField(field, limit, "invalid UTF-8")
	}
	for i, e := range v.list {
		if err := checkShape(fmt.Sprintf("%s[%d]", field, i), e, true); err != nil {
			return err
		}
	}
	return nil
}

// JSONLimit describes the allowed values for error messages.
func (v Value) JSONLimit() string { return "a string, a 64-bit integer or a list of them" }

// UnmarshalJSONFrom implements json.UnmarshalerFrom.
func (v *Value) UnmarshalJSONFrom(d *jsontext.Decoder) error {
	switch d.PeekKind() {
	case '"':
		v.typ = String
		return json.UnmarshalDecode(d, &v.text)
	case '0':
		v.typ = Int
		return json.UnmarshalDecode(d, &v.num)
	case '[':
		v.typ = List
		return json.UnmarshalDecode(d, &v.list)
	}
	return &json.SemanticError{JSONKind: d.PeekKind()}
}
