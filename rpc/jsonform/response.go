package jsonform

import (
	"bytes"
	"encoding/json"
	"fmt"
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// Line returns the JSON form of m as one line that ends in a newline.
func Line(m proto.Message) ([]byte, error) {
	o, err := Of(m)
	if err != nil {
		return nil, err
	}
	return o.Line()
}

// Object is the JSON form of a message. Callers may add fields.
type Object map[string]any

// Of returns the JSON form of m. It includes fields with default values and embeds branch results as JSON.
func Of(m proto.Message) (Object, error) {
	raw, err := protojson.MarshalOptions{UseProtoNames: true, EmitDefaultValues: true}.Marshal(m)
	if err != nil {
		return nil, fmt.Errorf("encode %s: %w", m.ProtoReflect().Descriptor().Name(), err)
	}

	var o map[string]any
	dec := json.NewDecoder(bytes.NewReader(raw))
	dec.UseNumber()
	if err := dec.Decode(&o); err != nil {
		return nil, fmt.Errorf("encode %s: %w", m.ProtoReflect().Descriptor().Name(), err)
	}

	switch m := m.(type) {
	case *pb.TransactionResponse:
		setResults(o, m)
	case *pb.ListResponse:
		for i, t := range m.GetTransactions() {
			setResults(o["transactions"].([]any)[i], t)
		}
	case *pb.WatchEvent:
		setResults(o["transaction"], m.GetTransaction())
	}
	return o, nil
}

// setResults embeds the branch results of t in o, the JSON form of t.
func setResults(o any, t *pb.TransactionResponse) {
	for i, b := range t.GetBranches() {
		branch := o.(map[string]any)["branches"].([]any)[i]
		Object(branch.(map[string]any)).SetBytes("result", b.GetResult())
	}
}

// SetBytes stores b under name if it is valid JSON, and otherwise as base64 under name_base64. It omits an empty
// b.
func (o Object) SetBytes(name string, b []byte) {
	delete(o, name)
	switch {
	case len(b) == 0:
	case json.Valid(b) && utf8.Valid(b):
		o[name] = json.RawMessage(b)
	default:
		o[name+"_base64"] = b
	}
}

// Line encodes o as one line that ends in a newline. Numbers and strings in results are preserved exactly.
func (o Object) Line() ([]byte, error) {
	var b bytes.Buffer
	enc := json.NewEncoder(&b)
	enc.SetEscapeHTML(false)
	if err := enc.Encode(o); err != nil {
		return nil, fmt.Errorf("encode JSON: %w", err)
	}
	return b.Bytes(), nil
}
