package rpc

import (
	"math"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestEscape(t *testing.T) {
	for text, want := range map[string]string{
		`ä "b" \c`: `ä "b" \c`, "a\nb\x1b": `a\nb\x1b`, "\u202ea": `\u202ea`, "a\xffb": "a\ufffdb",
		"é\u00a0ه\u200c": "é\u00a0ه\u200c", "\u2028": `\u2028`, "123456789ä": "123456789", "1234567\x00": "1234567",
	} {
		if got := Escape(text, 10); got != want || Escape(got, 10) != got {
			t.Errorf("Escape(%q) = %q, want %q", text, got, want)
		}
	}
}

// The responses that only commands and the console read are cleaned too, without code of their own.
func TestCensusIsSanitized(t *testing.T) {
	lie := "\n" + strings.Repeat("x", 2*maxTextBytes)
	r := &pb.CensusResponse{Horizon: lie, Prepared: []*pb.PreparedTransaction{{Name: lie, AgeSeconds: math.NaN(), Blocks: strings.Split(lie, "")}}}
	_ = sanitize("p", r, nil)
	clean := `\n` + strings.Repeat("x", maxTextBytes-2)
	blocks := append([]string{`\n`}, strings.Split(strings.Repeat("x", maxInnerList-1), "")...)
	if want := (&pb.CensusResponse{Horizon: clean, Prepared: []*pb.PreparedTransaction{{Name: clean, Blocks: blocks}}}); !proto.Equal(r, want) {
		t.Errorf("got %v", r)
	}
}

func TestLongListIsNotDecoded(t *testing.T) {
	r := &pb.CensusResponse{}
	if err := decodeBounded([]byte(strings.Repeat("\x0a\x00", maxFields+1)), r); err == nil || len(r.GetPrepared()) > 0 {
		t.Errorf("%d elements, error %v", len(r.GetPrepared()), err)
	}
}
