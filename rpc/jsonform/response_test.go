package jsonform

import (
	"bytes"
	"encoding/json"
	"encoding/json/jsontext"
	"math"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/concordat-tx/concordat/rpc/pb"
)

func encode(t *testing.T, m proto.Message) string {
	t.Helper()
	o, err := Of(m)
	if err != nil {
		t.Fatal(err)
	}
	line, err := o.Line()
	if err != nil {
		t.Fatal(err)
	}
	if direct, err := Line(m); err != nil || string(direct) != string(line) {
		t.Errorf("Line returns %s, %v; the Object's line is %s", direct, err, line)
	}
	return string(line)
}

// samples has values of each type.
var samples = map[protoreflect.Kind][]any{
	protoreflect.StringKind: {"", "a", "\"\\<&>\n\x00\x7fé😀", ","},
	protoreflect.BytesKind:  {[]byte{}, []byte{0xff, 0xfe}},
	protoreflect.BoolKind:   {false, true},
	protoreflect.Uint32Kind: {uint32(0), uint32(math.MaxUint32)},
	protoreflect.Uint64Kind: {uint64(0), uint64(math.MaxUint64)},
	protoreflect.Int64Kind:  {int64(0), int64(math.MinInt64)},
	protoreflect.DoubleKind: {0.0, 0.1, -1e-9, 1e21, math.NaN(), math.Inf(1)},
	protoreflect.EnumKind:   {protoreflect.EnumNumber(0), protoreflect.EnumNumber(1), protoreflect.EnumNumber(999)},
}

// fill sets every field of m. Each n gives other values.
func fill(t *testing.T, m protoreflect.Message, n int) {
	nanos := []time.Duration{0, 1, 1000, 100 * time.Millisecond, 120 * time.Millisecond, time.Second - 1}[n%6]
	switch m := m.Interface().(type) {
	case *timestamppb.Timestamp:
		proto.Merge(m, timestamppb.New(time.Unix(int64(n)*1e8, 0).Add(nanos)))
		return
	case *durationpb.Duration:
		proto.Merge(m, durationpb.New(nanos))
		return
	}
	value := func(field protoreflect.FieldDescriptor, empty protoreflect.Value, n int) protoreflect.Value {
		if field.Message() != nil {
			fill(t, empty.Message(), n)
			return empty
		}
		list := samples[field.Kind()]
		if list == nil {
			t.Fatalf("%s: add the type %s to the encoder and to samples", field.FullName(), field.Kind())
		}
		return protoreflect.ValueOf(list[n%len(list)])
	}
	for i := range m.Descriptor().Fields().Len() {
		switch field := m.Descriptor().Fields().Get(i); {
		case field.FullName() == resultName:
		case field.IsMap():
			for k := range n {
				entries := m.Mutable(field).Map()
				entries.Set(value(field.MapKey(), protoreflect.Value{}, k).MapKey(), value(field.MapValue(), entries.NewValue(), k))
			}
		case field.IsList():
			for k := range n {
				list := m.Mutable(field).List()
				list.Append(value(field, list.NewElement(), k))
			}
		default:
			m.Set(field, value(field, m.NewField(field), n))
		}
	}
}

func TestEveryMessageIsEncodedAsByProtojson(t *testing.T) {
	compared := 0
	for kind := range protoregistry.GlobalTypes.RangeMessages {
		if kind.Descriptor().ParentFile().Package() != "concordat.v1" {
			continue
		}
		messages := []protoreflect.Message{kind.Zero(), kind.New()}
		for n := range 6 {
			m := kind.New()
			fill(t, m, n)
			messages = append(messages, m)
		}
		for _, m := range messages {
			want, err := protojson.MarshalOptions{UseProtoNames: true, EmitDefaultValues: true}.Marshal(m.Interface())
			if err != nil || (*jsontext.Value)(&want).Format(jsontext.ReorderRawObjects(true)) != nil {
				t.Fatalf("%s: %s, %v", kind.Descriptor().Name(), want, err)
			}
			want = bytes.ReplaceAll(want, []byte(`"result":"","result_unavailable"`), []byte(`"result_unavailable"`))
			if got := encode(t, m.Interface()); got != string(want)+"\n" {
				t.Errorf("%s:\n got %swant %s", kind.Descriptor().Name(), got, want)
			}
			compared++
		}
	}
	if compared == 0 {
		t.Error("no message is registered")
	}
}

func TestInvalidValuesAreErrors(t *testing.T) {
	for _, m := range []proto.Message{
		&pb.TransactionResponse{Pending: []string{"\xff"}},
		&pb.TransactionResponse{BegunAt: &timestamppb.Timestamp{Nanos: -1e9}},
		&pb.TransactionResponse{BegunAt: &timestamppb.Timestamp{Seconds: math.MaxInt64}},
		&pb.BranchStatus{NextTry: &durationpb.Duration{Seconds: math.MaxInt64}},
	} {
		if line, err := Line(m); err == nil {
			t.Errorf("got %s", line)
		}
	}
}

func TestResultsArePreserved(t *testing.T) {
	tests := map[string]struct{ result, want string }{
		"big numbers":   {`[9223372036854775807,18446744073709551616,1e400,0.10,-0]`, `"result":[9223372036854775807,18446744073709551616,1e400,0.10,-0]`},
		"characters":    {`"<&>é\u00e9"`, `"result":"<&>é\u00e9"`},
		"a key twice":   {`{"a":1,"a":2}`, `"result":{"a":1,"a":2}`},
		"null":          {`null`, `"result":null`},
		"not JSON":      {"\x00\x01", `"result_base64":"AAE="`},
		"not UTF-8":     {"\"\xff\"", `"result_base64":"Iv8i"`},
		"no result":     {"", `"result_unavailable":false`},
		"several lines": {"{\n\"a\" : 1}", `"result":{"a":1}`},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			text := encode(t, &pb.TransactionResponse{Id: "x", Index: 1<<64 - 1, Branches: []*pb.BranchStatus{{Participant: "a", Result: []byte(test.result)}}})
			if !strings.Contains(text, test.want) || !strings.Contains(text, `"index":"18446744073709551615"`) || !json.Valid([]byte(text)) {
				t.Errorf("got %s, want %s", text, test.want)
			}
			if strings.Count(text, "\n") != 1 || !strings.HasSuffix(text, "\n") {
				t.Errorf("not one line: %q", text)
			}
			if test.result == "" && strings.Contains(text, `"result"`) {
				t.Errorf("unexpected result: %s", text)
			}
		})
	}
}

func TestListsAndEvents(t *testing.T) {
	one := &pb.TransactionResponse{Id: "x", Branches: []*pb.BranchStatus{{Participant: "a", Result: []byte(`0.10`)}}}
	line := encode(t, &pb.ListResponse{Transactions: []*pb.TransactionResponse{one}, More: true, Next: "x", Index: 7})
	for _, want := range []string{`"transactions":[{`, `"result":0.10`, `"more":true`, `"next":"x"`, `"index":"7"`} {
		if !strings.Contains(line, want) {
			t.Errorf("list: got %s, want %s", line, want)
		}
	}
	for want, e := range map[string]*pb.WatchEvent{
		`{"kind":"BOOKMARK","token":"7"}` + "\n":         {Kind: pb.WatchEvent_BOOKMARK, Token: "7"},
		`"kind":"CHANGED","token":"7/x","transaction":{`: {Kind: pb.WatchEvent_CHANGED, Token: "7/x", Transaction: one},
	} {
		if line := encode(t, e); !strings.Contains(line, want) {
			t.Errorf("event: got %s, want %s", line, want)
		}
	}
}
