package main

import (
	"slices"
	"testing"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func TestListShowsOneStateForEachTransaction(t *testing.T) {
	page := &pb.ListResponse{Transactions: []*pb.TransactionResponse{
		{Id: "committing", State: pb.State_STATE_COMMITTING},
		{Id: "aborting", State: pb.State_STATE_ABORTING},
		{Id: "committed", State: pb.State_STATE_COMMITTED},
	}}
	reported := []explain.Interactive{{ID: "committing"}, {ID: "aborting"}, {ID: "committed"}, {ID: "rolled-back"}}

	got := mapped(withoutUnfinished(reported, page), func(i explain.Interactive) string { return i.ID })
	if want := []string{"committed", "rolled-back"}; !slices.Equal(got, want) {
		t.Errorf("the second table has %v, want %v", got, want)
	}
}
