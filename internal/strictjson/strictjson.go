// Package strictjson decodes JSON and rejects input that parsers could interpret differently.
//
// That is: duplicate and unknown fields, null, numbers that are not 64-bit integers, and invalid Unicode.
package strictjson

import (
	"bytes"
	"cmp"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"reflect"
	"strconv"
	"strings"

	"github.com/concordat-tx/concordat/fsm"
)

var strict = json.RejectUnknownMembers(true)

// noNull rejects null, which would be indistinguishable from an absent field. It doubles the cost of decoding.
var noNull = json.WithUnmarshalers(json.UnmarshalFromFunc(func(d *jsontext.Decoder, v any) error {
	if _, own := v.(json.UnmarshalerFrom); !own && d.PeekKind() == 'n' {
		return &json.SemanticError{JSONKind: 'n', GoType: reflect.TypeOf(v).Elem()}
	}
	return errors.ErrUnsupported // decode as usual
}))

// Unmarshal strictly decodes 1 to maxBytes bytes of JSON into v. A type that implements UnmarshalJSONFrom should
// describe its allowed values with a method JSONLimit() string. An error is a *fsm.FieldError with the field's
// path, such as ops[2].delta, or with root if it concerns the entire input.
func Unmarshal(root string, data []byte, maxBytes int, v any) error {
	if len(data) == 0 || len(data) > maxBytes {
		return &fsm.FieldError{Field: root, Limit: fmt.Sprintf("1 to %d bytes of JSON", maxBytes), Got: fmt.Sprintf("%d bytes", len(data))}
	}
	options := strict
	if bytes.Contains(data, []byte("null")) {
		options = json.JoinOptions(strict, noNull)
	}
	if err := json.Unmarshal(data, v, options); err != nil {
		return fieldError(root, data, err)
	}
	return nil
}

// Check returns an error unless data is one JSON value, in which no object has a field twice.
func Check(root string, data []byte) error {
	if err := json.Unmarshal(data, new(jsontext.Value)); err != nil {
		return fieldError(root, data, err)
	}
	return nil
}

// byteOrderMarks describes the input that starts with each. RFC 8259 allows none of them.
var byteOrderMarks = map[string]string{"\ufeff": "a byte order mark", "\xff\xfe": "UTF-16", "\xfe\xff": "UTF-16"}

func fieldError(root string, data []byte, err error) error {
	for mark, description := range byteOrderMarks {
		if bytes.HasPrefix(data, []byte(mark)) {
			return &fsm.FieldError{Field: root, Limit: "JSON in UTF-8 without a byte order mark", Got: description}
		}
	}

	if e, ok := errors.AsType[*jsontext.SyntacticError](err); ok {
		if e.Err == jsontext.ErrDuplicateName {
			return &fsm.FieldError{Field: path(root, e.JSONPointer), Limit: "a unique field name", Got: "a duplicate"}
		}
		return &fsm.FieldError{Field: path(root, e.JSONPointer), Limit: "valid JSON", Got: Clip(fmt.Sprintf("%v (at byte %d)", e.Err, e.ByteOffset))}
	}
	e, ok := errors.AsType[*json.SemanticError](err)
	if !ok {
		return &fsm.FieldError{Field: root, Limit: "valid JSON", Got: Clip(err.Error())}
	}
	if e.Err == json.ErrUnknownName {
		return &fsm.FieldError{Field: path(root, e.JSONPointer), Limit: "one of " + names(e.GoType), Got: "an unknown field"}
	}
	return &fsm.FieldError{Field: path(root, e.JSONPointer), Limit: limit(e.GoType), Got: got(e)}
}

// got describes the rejected value.
func got(e *json.SemanticError) string {
	kinds := map[jsontext.Kind]string{'{': "an object", '[': "a list", '0': "a number", '"': "a string"}
	return cmp.Or(Clip(string(e.JSONValue)), kinds[e.JSONKind], e.JSONKind.String())
}

// names lists the fields of a struct.
func names(t reflect.Type) string {
	var list []string
	for i := range t.NumField() {
		name, _, _ := strings.Cut(t.Field(i).Tag.Get("json"), ",")
		list = append(list, name)
	}
	return strings.Join(list, ", ")
}

// limit describes the allowed values of type t.
func limit(t reflect.Type) string {
	if t.Kind() == reflect.Pointer {
		return limit(t.Elem())
	}
	if l, ok := reflect.Zero(t).Interface().(interface{ JSONLimit() string }); ok {
		return l.JSONLimit()
	}
	return cmp.Or(limits[t.Kind()], "an object")
}

var limits = map[reflect.Kind]string{
	reflect.String: "a string",
	reflect.Bool:   "true or false",
	reflect.Int64:  "an integer from -9223372036854775808 to 9223372036854775807, without fraction or exponent",
	reflect.Slice:  "a list",
}

// path formats a JSON pointer such as /ops/2/delta as ops[2].delta.
func path(root string, p jsontext.Pointer) string {
	var b strings.Builder
	for name := range p.Tokens() {
		if b.Len() > 200 {
			return b.String() + "…"
		}
		if _, err := strconv.Atoi(name); err == nil {
			fmt.Fprintf(&b, "[%s]", name)
			continue
		}
		if b.Len() > 0 {
			b.WriteByte('.')
		}
		if name == "" || len(name) > 40 || strings.ContainsAny(name, ".[]\"\n") {
			name = Clip(strconv.Quote(name))
		}
		b.WriteString(name)
	}
	return cmp.Or(b.String(), root)
}

// Clip truncates untrusted text for an error message, so that the explanation fits into the 512 bytes of an abort
// reason.
func Clip(s string) string {
	const maxBytes = 80
	if len(s) <= maxBytes {
		return s
	}
	return fsm.Truncate(s, maxBytes) + "…"
}
