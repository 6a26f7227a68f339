package main

import (
	"encoding/json"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestListOfSeveralPagesLooksLikeOne(t *testing.T) {
	a, b, c := &pb.TransactionResponse{Id: "a"}, &pb.TransactionResponse{Id: "b"}, &pb.TransactionResponse{Id: "c"}
	page := func(next string, list ...*pb.TransactionResponse) *pb.ListResponse {
		return &pb.ListResponse{Transactions: list, More: next != "", Next: next, Index: 7}
	}
	list := func(pages map[string]*pb.ListResponse) (document any, lines string, table []string) {
		startFakeNode(t, &fakeNode{pages: pages})
		output := func(format string) string {
			return run(t, "tx", "list", "--all", "-o", format).want(t, exitDone).stdout
		}
		if err := json.Unmarshal([]byte(output("json")), &document); err != nil {
			t.Fatal(err)
		}
		return document, output("jsonl"), strings.Fields(output("table"))
	}

	wantDocument, wantLines, wantTable := list(map[string]*pb.ListResponse{"": page("", a, b, c)})
	for _, pages := range []map[string]*pb.ListResponse{
		{"": page("b", a, b), "b": page("", c)},
		{"": page("a", a), "a": page("c", b, c), "c": page("")}, // the cluster has forgotten the rest
	} {
		document, lines, table := list(pages)
		if !reflect.DeepEqual(document, wantDocument) || lines != wantLines || !slices.Equal(table, wantTable) {
			t.Errorf("got %v, %q and %q, want %v, %q and %q", document, lines, table, wantDocument, wantLines, wantTable)
		}
	}
}
