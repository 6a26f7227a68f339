package jsonform

import (
	"errors"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestParseSubmit(t *testing.T) {
	req, err := ParseSubmit([]byte(`{"id": "booking-42", "wait": "COMPLETED", "timeout": "1.5s", "since": 9007199254740993,
		"branches": [{"participant": "seats", "payload": {"n": 9007199254740993, "m":  1}}, {"payload": [1e400, 0.10], "participant": "b"}]}`))
	if err != nil {
		t.Fatal(err)
	}
	if req.GetId() != "booking-42" || req.GetWait() != pb.Wait_COMPLETED || req.GetTimeout().AsDuration() != 1500*time.Millisecond ||
		req.GetSince() != 9007199254740993 || len(req.GetBranches()) != 2 {
		t.Errorf("got %v", req)
	}
	for i, want := range []string{`{"n": 9007199254740993, "m":  1}`, `[1e400, 0.10]`} {
		if got := string(req.GetBranches()[i].GetPayload()); got != want {
			t.Errorf("the payload's bytes were changed: %s, want %s", got, want)
		}
	}
	req, err = ParseSubmit([]byte(`{"since": "18446744073709551615", "branches": []}`))
	if err != nil || req.GetSince() != 1<<64-1 || req.GetId() != "" {
		t.Errorf("got %v, %v", req, err)
	}
}

func TestParseSubmitIsStrict(t *testing.T) {
	tests := map[string]struct{ text, field, limit string }{
		"nothing":                      {``, "request", "valid JSON"},
		"a list":                       {`[]`, "request", "a JSON object"},
		"a byte order mark":            {"\uFEFF{}", "request", "without a byte order mark"},
		"UTF-16":                       {"\xff\xfe{\x00}\x00", "request", "JSON in UTF-8"},
		"a number for a string":        {`{"id": 1}`, "id", "a string"},
		"null":                         {`{"id": null}`, "id", "a string"},
		"wrong case":                   {`{"ID": "a"}`, "ID", "one of id, branches, wait, timeout, since, receipts"},
		"twice":                        {`{"id": "a", "id": "b"}`, "id", "a unique field name"},
		"bad UTF-8 in a payload":       {"{\"branches\": [{\"payload\": \"\xc0\x80\"}]}", "branches[0].payload", "valid JSON"},
		"wait in lower case":           {`{"wait": "decided"}`, "wait", "one of DECIDED, COMPLETED"},
		"wait as a number":             {`{"wait": 1}`, "wait", "one of DECIDED, COMPLETED"},
		"a timeout without a unit":     {`{"timeout": "5"}`, "timeout", "a duration"},
		"a timeout as a number":        {`{"timeout": 5}`, "timeout", "a duration"},
		"a timeout as an object":       {`{"timeout": {"seconds": 5}}`, "timeout", "a duration"},
		"a negative since":             {`{"since": -1}`, "since", "a number from 0 to 18446744073709551615"},
		"a fraction":                   {`{"since": 1.5}`, "since", "a number"},
		"an exponent":                  {`{"since": 1e3}`, "since", "a number"},
		"over 64 bits":                 {`{"since": 18446744073709551616}`, "since", "a number"},
		"branches as an object":        {`{"branches": {}}`, "branches", "a list"},
		"branches null":                {`{"branches": null}`, "branches", "a list"},
		"a branch that is a number":    {`{"branches": [1]}`, "branches[0]", "a JSON object"},
		"no payload":                   {`{"branches": [{"participant": "a"}]}`, "branches[0].payload", "JSON"},
		"a numeric participant":        {`{"branches": [{"participant": 1, "payload": 1}]}`, "branches[0].participant", "a string"},
		"an unknown field of a branch": {`{"branches": [{"participant": "a", "payload": 1, "pay": 2}]}`, "branches[0].pay", "one of participant, payload"},
		"two payloads":                 {`{"branches": [{"participant": "a", "payload": 1, "payload": 2}]}`, "branches[0].payload", "a unique field name"},
		"a lone surrogate in a branch": {`{"branches": [{"participant": "a", "payload": {"ops": [{"key": "\ud83d"}]}}]}`, "branches[0].payload.ops[0].key", "valid JSON"},
		"syntax before anything else":  {`{"x": 1, "id": 1, "run": }`, "run", "valid JSON"},
		"an unknown field first":       {`{"id": 1, "y": 1, "x": [1]}`, "x", "one of id"},
		"then the order of the proto":  {`{"wait": 1, "branches": [{"payload": 1}, 2, {"x": 3}]}`, "branches[1]", "a JSON object"},
		"trailing data":                {`{} {}`, "request", "valid JSON"},
		"nested very deeply":           {`{"id": ` + strings.Repeat("[", 20000), "id" + strings.Repeat("[0]", 67) + "…", "JSON"},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			_, err := ParseSubmit([]byte(test.text))
			fe, ok := errors.AsType[*fsm.FieldError](err)
			if !ok || fe.Field != test.field || !strings.Contains(fe.Limit, test.limit) {
				t.Errorf("got %v, want field %s, limit %s", err, test.field, test.limit)
			}
		})
	}
}

// checkParsed expects an error for field or, if field is empty, the message want.
func checkParsed(t *testing.T, got proto.Message, err error, want proto.Message, field string) {
	t.Helper()
	fe, _ := errors.AsType[*fsm.FieldError](err)
	switch {
	case field == "" && (err != nil || !proto.Equal(got, want)):
		t.Errorf("got %v, %v", got, err)
	case field != "" && (fe == nil || fe.Field != field):
		t.Errorf("got %v, want an error about %s", err, field)
	}
}

func TestParseOthers(t *testing.T) {
	tests := map[string]struct {
		text   string
		except []string
		want   proto.Message
		field  string
	}{
		"abort":                   {`{"message":"left","since":3}`, []string{"id"}, &pb.AbortRequest{Message: "left", Since: proto.Uint64(3)}, ""},
		"id comes from the path":  {`{"id":"x"}`, []string{"id"}, &pb.AbortRequest{}, "id"},
		"resolve":                 {`{"give_up":["a","b"],"acknowledge":true}`, []string{"id"}, &pb.ResolveRequest{GiveUp: []string{"a", "b"}, Acknowledge: true}, ""},
		"a flag as text":          {`{"acknowledge":"true"}`, nil, &pb.ResolveRequest{}, "acknowledge"},
		"a list with a number":    {`{"give_up":["a",1]}`, nil, &pb.ResolveRequest{}, "give_up[1]"},
		"add":                     {`{"name":"a","endpoints":["127.0.0.1:1"],"accept_incarnation":false}`, nil, &pb.AddParticipantRequest{Name: "a", Endpoints: []string{"127.0.0.1:1"}}, ""},
		"a request with no field": {`{"id":"x"}`, []string{"id", "participant"}, &pb.RetryRequest{}, "id"},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			got := test.want.ProtoReflect().New().Interface()
			err := Parse([]byte(test.text), got, test.except...)
			checkParsed(t, got, err, test.want, test.field)
		})
	}
}

// FuzzParse checks that any input yields a request or a field error, and that payloads are preserved.
func FuzzParse(f *testing.F) {
	f.Add([]byte(`{"id":"a","branches":[{"participant":"p","payload":{}}]}`))
	f.Add([]byte(`{"since":"3","timeout":"5s","wait":"COMPLETED"}`))
	f.Fuzz(func(t *testing.T, text []byte) {
		req, err := ParseSubmit(text)
		if err != nil {
			if fe, ok := errors.AsType[*fsm.FieldError](err); !ok || fe.Field == "" || fe.Limit == "" || fe.Got == "" {
				t.Errorf("%q: %v names no field and limit", text, err)
			}
			return
		}
		for _, b := range req.GetBranches() {
			if !strings.Contains(string(text), string(b.GetPayload())) {
				t.Errorf("%q: payload %q", text, b.GetPayload())
			}
		}
		if _, err := proto.Marshal(req); err != nil {
			t.Errorf("%q: cannot be sent: %v", text, err)
		}
	})
}
