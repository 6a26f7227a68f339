package jsonform

import (
	"encoding/json"
	"math"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/concordat-tx/concordat/rpc/pb"
)

func encode(t *testing.T, m proto.Message) string {
	t.Helper()
	line, err := Line(m)
	if err != nil {
		t.Fatal(err)
	}
	return string(line)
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
