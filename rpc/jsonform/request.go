package jsonform

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/strictjson"
)

const durationName protoreflect.FullName = "google.protobuf.Duration"

func badField(path, limit, got string) error {
	return &fsm.FieldError{Field: path, Limit: limit, Got: got}
}

// excerpt shortens a value to one line for an error message.
func excerpt(text string) string {
	text = strings.Join(strings.Fields(strings.ToValidUTF8(text, "\uFFFD")), " ")
	return cmp.Or(strictjson.Clip(text), "nothing")
}

// ParseSubmit decodes a transaction. Payloads are preserved byte for byte.
func ParseSubmit(text []byte) (*pb.SubmitRequest, error) {
	req := &pb.SubmitRequest{}
	if err := Parse(text, req); err != nil {
		return nil, err
	}
	return req, nil
}

// Parse decodes a request into an empty message. The fields in except come from the URL's path and are rejected
// here. Lengths, character sets and names are left for the server to check.
func Parse(text []byte, into proto.Message, except ...string) error {
	if err := strictjson.Check("request", text); err != nil {
		return err
	}
	return parseMessage("", text, into.ProtoReflect(), except)
}

// parseMessage decodes an object. text must be valid JSON.
func parseMessage(path string, text []byte, m protoreflect.Message, except []string) error {
	var found map[string]jsontext.Value
	if err := json.Unmarshal(text, &found); err != nil || found == nil {
		return badField(cmp.Or(path, "request"), "a JSON object", excerpt(string(text)))
	}
	if path != "" {
		path += "."
	}
	known := m.Descriptor().Fields()
	names := namesOf(known, except)
	for _, name := range slices.Sorted(maps.Keys(found)) {
		if !slices.Contains(names, name) {
			return badField(path+excerpt(name), oneOf(names), "an unknown field")
		}
	}
	for _, name := range names {
		field, raw := known.ByName(protoreflect.Name(name)), found[name]
		if raw == nil && field.Kind() == protoreflect.BytesKind {
			return badField(path+name, "JSON", "nothing")
		}
		if raw == nil {
			continue
		}
		if err := parseField(path+name, raw, m, field); err != nil {
			return err
		}
	}
	return nil
}

func namesOf(fields protoreflect.FieldDescriptors, except []string) (names []string) {
	for i := range fields.Len() {
		if name := string(fields.Get(i).Name()); !slices.Contains(except, name) {
			names = append(names, name)
		}
	}
	return names
}

func oneOf(names []string) string { return "one of " + cmp.Or(strings.Join(names, ", "), "no fields") }

func parseField(path string, raw jsontext.Value, m protoreflect.Message, field protoreflect.FieldDescriptor) error {
	if !field.IsList() {
		v, err := parseValue(path, raw, field, m.NewField(field))
		if err == nil {
			m.Set(field, v)
		}
		return err
	}
	var items []jsontext.Value
	if err := json.Unmarshal(raw, &items); err != nil || items == nil {
		return badField(path, "a list", excerpt(string(raw)))
	}
	list := m.Mutable(field).List()
	for i, item := range items {
		v, err := parseValue(fmt.Sprintf("%s[%d]", path, i), item, field, list.NewElement())
		if err != nil {
			return err
		}
		list.Append(v)
	}
	return nil
}

// parseValue decodes one value of a field. empty is a new value of the field's type.
func parseValue(path string, raw jsontext.Value, field protoreflect.FieldDescriptor, empty protoreflect.Value) (protoreflect.Value, error) {
	switch field.Kind() {
	case protoreflect.BytesKind:
		return protoreflect.ValueOfBytes(raw), nil
	case protoreflect.MessageKind:
		if field.Message().FullName() != durationName {
			return empty, parseMessage(path, raw, empty.Message(), nil)
		}
	case protoreflect.BoolKind:
		if raw.Kind() != '"' {
			return parseText(path, string(raw), field)
		}
		return empty, badField(path, limitOf(field), excerpt(string(raw)))
	case protoreflect.Uint32Kind, protoreflect.Uint64Kind:
		if raw.Kind() == '0' {
			return parseText(path, string(raw), field)
		}
	}
	text, err := jsontext.AppendUnquote(nil, raw) // fails unless raw is a string
	if err != nil {
		return empty, badField(path, limitOf(field), excerpt(string(raw)))
	}
	return parseText(path, string(text), field)
}

// parseText reads a scalar value, a duration or an enum from its text.
func parseText(path, text string, field protoreflect.FieldDescriptor) (protoreflect.Value, error) {
	switch field.Kind() {
	case protoreflect.StringKind:
		return protoreflect.ValueOfString(text), nil
	case protoreflect.BoolKind:
		if text == "true" || text == "false" {
			return protoreflect.ValueOfBool(text == "true"), nil
		}
	case protoreflect.Uint32Kind:
		if n, err := strconv.ParseUint(text, 10, 32); err == nil {
			return protoreflect.ValueOfUint32(uint32(n)), nil
		}
	case protoreflect.Uint64Kind:
		if n, err := strconv.ParseUint(text, 10, 64); err == nil {
			return protoreflect.ValueOfUint64(n), nil
		}
	case protoreflect.EnumKind:
		if v := field.Enum().Values().ByName(protoreflect.Name(text)); v != nil {
			return protoreflect.ValueOfEnum(v.Number()), nil
		}
	case protoreflect.MessageKind:
		if d, err := time.ParseDuration(text); err == nil {
			return protoreflect.ValueOfMessage(durationpb.New(d).ProtoReflect()), nil
		}
	}
	return protoreflect.Value{}, badField(path, limitOf(field), strconv.Quote(excerpt(text)))
}

// limitOf describes the allowed values of a field.
func limitOf(field protoreflect.FieldDescriptor) string {
	switch field.Kind() {
	case protoreflect.StringKind:
		return "a string"
	case protoreflect.BoolKind:
		return "true or false"
	case protoreflect.Uint32Kind:
		return "a number from 0 to 4294967295"
	case protoreflect.Uint64Kind:
		return "a number from 0 to 18446744073709551615"
	case protoreflect.EnumKind:
		var names []string
		for i := range field.Enum().Values().Len() {
			names = append(names, string(field.Enum().Values().Get(i).Name()))
		}
		return "one of " + strings.Join(names, ", ")
	default:
		return `a duration such as "5s"`
	}
}
