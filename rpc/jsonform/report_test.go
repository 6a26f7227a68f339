package jsonform

import (
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestBadReportDoesNotFailASubmit(t *testing.T) {
	for text, report := range map[string]*pb.Report{
		`{"name": "checkout", "duration": "1.250s", "retries": 2, "failure": "DEADLOCK", "participant": "orders"}`: {
			Name: "checkout", Duration: durationpb.New(1250 * time.Millisecond), Retries: 2, Failure: pb.Report_DEADLOCK, Participant: "orders",
		},
		`{"failure": "OF_A_NEWER_LIBRARY", "new": [{}], "name": "a"}`: {Name: "a"},
		`{"duration": "1,5s", "retries": -1, "participant": null}`:    {},
		`{"name": "\ude00a", "retries": 1}`:                           {Name: "\uFFFDa", Retries: 1},
		"{\"name\": \"\x80a\"}":                                       {Name: "\uFFFDa"},
		`null`:                                                        {},
		`[1]`:                                                         {},
	} {
		got, err := ParseSubmit([]byte(`{"id": "a", "receipts": ["r"], "report": ` + text + `, "held": true}`))
		if want := (&pb.SubmitRequest{Id: new("a"), Receipts: []string{"r"}, Report: report, Held: true}); err != nil || !proto.Equal(got, want) {
			t.Errorf("%s: %v, %v; want %v", text, got, err, want)
		}
	}

	if _, err := ParseSubmit([]byte(`{"report": {"name": "\ude00"}, "id": "\ude00"}`)); err == nil {
		t.Error("invalid Unicode outside the report was accepted")
	}
}
