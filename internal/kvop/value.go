package kvop

import (
	"cmp"
	"encoding/json/jsontext"
	"slices"
	"strconv"
)

// Type is the type of a value.
type Type uint8

// The types of values.
const (
	String Type = iota + 1
	Int
	List
)

var typeNames = map[Type]string{String: "string", Int: "integer", List: "list"}

// String returns the type's name in messages.
func (t Type) String() string { return cmp.Or(typeNames[t], "nothing") }

// Value is an immutable string, 64-bit integer or list of them. The zero Value represents an absent value.
type Value struct {
	typ  Type
	text string
	num  int64
	list []Value
}

// Text returns a string value.
func Text(s string) Value { return Value{typ: String, text: s} }

// Number returns an integer value.
func Number(n int64) Value { return Value{typ: Int, num: n} }

// ListOf returns a list value. The elements must not be lists; CheckValue rejects nested lists.
func ListOf(elements ...Value) Value { return Value{typ: List, list: slices.Clone(elements)} }

// Type returns the value's type, or 0 for the zero Value.
func (v Value) Type() Type { return v.typ }

// Text returns the string, if v is one.
func (v Value) Text() (string, bool) { return v.text, v.typ == String }

// Number returns the integer, if v is one.
func (v Value) Number() (int64, bool) { return v.num, v.typ == Int }

// Elements returns a copy of the elements, if v is a list.
func (v Value) Elements() ([]Value, bool) { return slices.Clone(v.list), v.typ == List }

// With returns the list v with elements appended.
func (v Value) With(elements ...Value) Value {
	return Value{typ: List, list: append(slices.Clip(v.list), elements...)}
}

// Equal reports whether both are the same value of the same type.
func (v Value) Equal(w Value) bool {
	return v.typ == w.typ && v.text == w.text && v.num == w.num && slices.EqualFunc(v.list, w.list, Value.Equal)
}

// Size returns the size that limits apply to: a string's length, 8 for an integer, and for a list the sizes of its
// elements plus 4 each.
func (v Value) Size() int {
	switch v.typ {
	case String:
		return len(v.text)
	case Int:
		return 8
	}
	n := 0
	for _, e := range v.list {
		n += 4 + e.Size()
	}
	return n
}

// AppendJSON appends the value as JSON; the zero Value is null.
func (v Value) AppendJSON(b []byte) []byte {
	switch v.typ {
	case String:
		return appendString(b, v.text)
	case Int:
		return strconv.AppendInt(b, v.num, 10)
	case List:
		return appendList(b, v.list, Value.AppendJSON)
	}
	return append(b, "null"...)
}

// String returns the value as JSON.
func (v Value) String() string { return string(v.AppendJSON(nil)) }

// appendList appends elements as a JSON array.
func appendList[T any](b []byte, elements []T, appendJSON func(T, []byte) []byte) []byte {
	b = append(b, '[')
	for i, e := range elements {
		if i > 0 {
			b = append(b, ',')
		}
		b = appendJSON(e, b)
	}
	return append(b, ']')
}

// appendString appends s as a JSON string. Unlike encoding/json, it does not escape <, > and &.
func appendString(b []byte, s string) []byte {
	b, _ = jsontext.AppendQuote(b, s) // fails only on invalid UTF-8, which it replaces
	return b
}
