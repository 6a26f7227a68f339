package jsonform

import (
	"bytes"
	"cmp"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/strictjson"
	"github.com/concordat-tx/concordat/rpc/pb"
)

const (
	durationName protoreflect.FullName = "google.protobuf.Duration"
	reportName   protoreflect.FullName = "concordat.v1.Report"
)

func badField(path, limit, got string) *fsm.FieldError {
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
	return req, Parse(text, req)
}

// Parse decodes a request into an empty message. The fields in except come from the URL's path and are rejected
// here. Lengths, character sets and names are left for the server to check.
func Parse(text []byte, into proto.Message, except ...string) error {
	r := &request{message: into.ProtoReflect(), except: except}
	if err := json.Unmarshal(text, r); err != nil {
		if repaired, ok := repairReport(text); ok {
			proto.Reset(into)
			return Parse(repaired, into, except...)
		}
		return cmp.Or(strictjson.Check("request", text), err) // Check names the field
	}
	if r.invalid != nil {
		r.invalid.Field = cmp.Or(strings.TrimPrefix(r.invalid.Field, "."), "request")
		return r.invalid
	}
	return nil
}

// repairReport replaces the invalid Unicode in a request's report, and returns false if there is none. A library that
// shortens a name may cut a character in two, and that must not fail a commit.
func repairReport(text []byte) ([]byte, bool) {
	lenient := jsontext.AllowInvalidUTF8(true)
	d := jsontext.NewDecoder(bytes.NewReader(text), lenient)
	for d.StackDepth() != 1 || d.StackPointer() != "/report" {
		if _, err := d.ReadToken(); err != nil || d.StackDepth() == 0 {
			return nil, false
		}
	}

	report, err := d.ReadValue()
	if err != nil || report.IsValid() {
		return nil, false
	}
	repaired := report.Clone()
	if repaired.Format(lenient) != nil || !repaired.IsValid() {
		return nil, false
	}

	end := int(d.InputOffset())
	return slices.Concat(text[:end-len(report)], repaired, text[end:]), true
}

// request decodes a message in one pass. Each of its parse methods reads one value to its end, even an invalid one.
// The Field of their errors is the path below that value, such as .branches[1].
type request struct {
	message protoreflect.Message
	except  []string

	decoder *jsontext.Decoder
	syntax  error           // the decoder's first error, which ends all loops
	invalid *fsm.FieldError // meaningful only without syntax
}

func (r *request) UnmarshalJSONFrom(d *jsontext.Decoder) error {
	r.decoder = d
	r.invalid = r.parseMessage(r.message, r.except)
	return r.syntax
}

// read returns the next name or value, which is valid until the next call of the decoder.
func (r *request) read() (raw jsontext.Value) {
	if r.syntax == nil {
		raw, r.syntax = r.decoder.ReadValue()
	}
	return raw
}

// skip reads the next token if it is this bracket.
func (r *request) skip(bracket jsontext.Kind) bool {
	if r.syntax != nil || r.decoder.PeekKind() != bracket {
		return false
	}
	_, r.syntax = r.decoder.ReadToken()
	return true
}

// parseMessage decodes an object. Its error does not depend on the order of the fields: it names the alphabetically
// first unknown field, or else the first invalid one in the proto file.
func (r *request) parseMessage(m protoreflect.Message, except []string) *fsm.FieldError {
	if !r.skip('{') {
		return badField("", "a JSON object", excerpt(string(r.read())))
	}
	fields := m.Descriptor().Fields()
	var unknown []string
	invalid := make([]*fsm.FieldError, fields.Len())
	for !r.skip('}') && r.syntax == nil {
		name, _ := unquote(r.read())
		if field := fields.ByName(protoreflect.Name(name)); field != nil && !slices.Contains(except, name) {
			invalid[field.Index()] = r.parseField(m, field)
		} else {
			unknown = append(unknown, name)
			r.read()
		}
	}
	if unknown != nil {
		return badField("."+excerpt(slices.Min(unknown)), oneOf(namesOf(fields, except)), "an unknown field")
	}
	for i, e := range invalid {
		if field := fields.Get(i); field.Kind() == protoreflect.BytesKind && !m.Has(field) {
			e = badField("", "JSON", "nothing")
		}
		if e != nil {
			e.Field = "." + string(fields.Get(i).Name()) + e.Field
			return e
		}
	}
	return nil
}

// unquote returns false unless raw is a string.
func unquote(raw jsontext.Value) (string, bool) {
	text, err := jsontext.AppendUnquote(make([]byte, 0, 128), raw)
	return string(text), err == nil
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

func (r *request) parseField(m protoreflect.Message, field protoreflect.FieldDescriptor) (invalid *fsm.FieldError) {
	var v protoreflect.Value
	if !field.IsList() {
		if v, invalid = r.parseValue(field, m.NewField(field)); invalid == nil {
			m.Set(field, v)
		}
		return invalid
	}
	if !r.skip('[') {
		return badField("", "a list", excerpt(string(r.read())))
	}
	for list := m.Mutable(field).List(); !r.skip(']') && r.syntax == nil; {
		if invalid != nil {
			r.read()
		} else if v, invalid = r.parseValue(field, list.NewElement()); invalid == nil {
			list.Append(v)
		} else {
			invalid.Field = fmt.Sprintf("[%d]%s", list.Len(), invalid.Field)
		}
	}
	return invalid
}

// parseValue decodes one value of a field. empty is a new value of the field's type.
func (r *request) parseValue(field protoreflect.FieldDescriptor, empty protoreflect.Value) (protoreflect.Value, *fsm.FieldError) {
	kind := field.Kind()
	if kind == protoreflect.MessageKind && field.Message().FullName() != durationName {
		invalid := r.parseMessage(empty.Message(), nil)
		if field.Message().FullName() == reportName {
			return empty, nil // A report must not fail a commit. Its valid fields are set.
		}
		return empty, invalid
	}
	switch raw := r.read(); {
	case kind == protoreflect.BytesKind:
		return protoreflect.ValueOfBytes(raw.Clone()), nil
	case kind == protoreflect.BoolKind && raw.Kind() != '"', (kind == protoreflect.Uint32Kind || kind == protoreflect.Uint64Kind) && raw.Kind() == '0':
		return parseText("", string(raw), field)
	default:
		if text, ok := unquote(raw); ok && kind != protoreflect.BoolKind {
			return parseText("", text, field)
		}
		return empty, badField("", limitOf(field), excerpt(string(raw)))
	}
}

// parseText reads a scalar value, a duration or an enum from its text.
func parseText(path, text string, field protoreflect.FieldDescriptor) (protoreflect.Value, *fsm.FieldError) {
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
