package mux

import (
	"bytes"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// anyNumber generates random numbers and the boundary values of a varint.
var anyNumber = rapid.OneOf(rapid.Uint64(), rapid.SampledFrom([]uint64{0, 1, 127, 128, 1<<63 - 1, 1 << 63, 1<<64 - 1}))

func TestCallFrameMatchesProtobuf(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var byHand []byte
		frame := &pb.CallFrame{}
		for range rapid.IntRange(0, 4).Draw(t, "calls") {
			head := callHeader{
				number: anyNumber.Draw(t, "number"), method: rapid.String().Draw(t, "method"),
				timeoutUs: anyNumber.Draw(t, "timeout"), metadata: rapid.SliceOfN(rapid.String(), 0, 4).Draw(t, "metadata"),
			}
			req := &pb.PrepareRequest{Payload: rapid.SliceOf(rapid.Byte()).Draw(t, "payload")}
			body, err := proto.Marshal(req)
			if err != nil {
				t.Fatal(err)
			}
			frame.Calls = append(frame.Calls, &pb.CarriedCall{
				Number: head.number, Method: head.method, Request: body, TimeoutUs: head.timeoutUs, Metadata: head.metadata,
			})
			if byHand, err = appendCall(byHand, &head, req, proto.Size(req)); err != nil {
				t.Fatal(err)
			}
		}
		want, err := proto.MarshalOptions{Deterministic: true}.Marshal(frame)
		if err != nil || !bytes.Equal(byHand, want) {
			t.Fatalf("by hand  %x\nprotobuf %x, %v", byHand, want, err)
		}
		checkDecoding(t, want)
	})
}

func TestAnswerFrameMatchesProtobuf(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var byHand []byte
		frame := &pb.AnswerFrame{}
		for range rapid.IntRange(0, 4).Draw(t, "answers") {
			number := anyNumber.Draw(t, "number")
			resp := &pb.PrepareResponse{Result: rapid.SliceOf(rapid.Byte()).Draw(t, "result")}
			body, err := proto.Marshal(resp)
			if err != nil {
				t.Fatal(err)
			}
			field := answerResponse
			a := &pb.CarriedAnswer{Number: number, Response: body}
			if rapid.Bool().Draw(t, "failed") {
				field = answerStatus
				a = &pb.CarriedAnswer{Number: number, Status: body}
			}
			frame.Answers = append(frame.Answers, a)
			if byHand, err = appendAnswer(byHand, number, field, resp, proto.Size(resp)); err != nil {
				t.Fatal(err)
			}
		}
		want, err := proto.MarshalOptions{Deterministic: true}.Marshal(frame)
		if err != nil || !bytes.Equal(byHand, want) {
			t.Fatalf("by hand  %x\nprotobuf %x, %v", byHand, want, err)
		}
		checkDecoding(t, want)
	})
}

// checkDecoding checks that readItems and proto.Unmarshal agree on arbitrary data, as calls and as answers.
func checkDecoding(t rapid.TB, data []byte) {
	compare := func(got proto.Message, err error) {
		want := got.ProtoReflect().New().Interface()
		wantErr := proto.UnmarshalOptions{DiscardUnknown: true}.Unmarshal(data, want)
		if (err == nil) != (wantErr == nil) || err == nil && !proto.Equal(got, want) {
			t.Fatalf("%x: got %v, %v; protobuf returns %v, %v", data, got, err, want, wantErr)
		}
	}
	calls := &pb.CallFrame{}
	answers := &pb.AnswerFrame{}
	err := readItems(data, readCall, func(c carriedCall) {
		calls.Calls = append(calls.Calls, &pb.CarriedCall{Number: c.number, Method: string(c.method), Request: c.request, TimeoutUs: c.timeoutUs, Metadata: c.metadata})
	})
	if err == nil || !strings.Contains(err.Error(), "metadata") { // protobuf has no such limit
		compare(calls, err)
	}
	compare(answers, readItems(data, readAnswer, func(a carriedAnswer) {
		answers.Answers = append(answers.Answers, &pb.CarriedAnswer{Number: a.number, Response: a.response, Status: a.status})
	}))
}

func FuzzFrames(f *testing.F) {
	call, err := appendCall(nil, &callHeader{number: 7, method: "/a/B", timeoutUs: 9, metadata: []string{"k", "v"}}, &pb.PrepareRequest{Payload: []byte("p")}, 3)
	if err != nil {
		f.Fatal(err)
	}
	answer, err := appendAnswer(nil, 7, answerStatus, &pb.PrepareResponse{Result: []byte("r")}, proto.Size(&pb.PrepareResponse{Result: []byte("r")}))
	if err != nil {
		f.Fatal(err)
	}
	for _, seed := range [][]byte{
		call, answer, append(slices.Clone(call), call...), call[:len(call)-1],
		{0x0a}, {0x0a, 0xff, 0xff, 0xff, 0xff, 0x0f}, {0x0a, 0x02, 0x0a, 0x00}, {0x08, 0x01}, {0x0b, 0x0c}, {0x0c},
		{0x0a, 0x03, 0x12, 0x01, 0xff}, {0x0a, 0x02, 0x2a, 0x00},
		protowire.AppendVarint(nil, 1<<32|2), bytes.Repeat([]byte{0x0b}, 20000),
	} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, data []byte) { checkDecoding(t, data) })
}
