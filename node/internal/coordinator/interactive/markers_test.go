package interactive

import (
	"context"
	"errors"
	"testing"

	"github.com/concordat-tx/concordat/internal/receipt"
)

// An agent that has given up asks again, so work on its first question would pile up on a busy leader.
func TestMarkersAreNotJudgedForAnAgentThatHasGivenUp(t *testing.T) {
	cancelled, cancel := context.WithCancel(t.Context())
	cancel()

	withoutState := New(Deps{}) // it would panic at the first read
	_, _, err := withoutState.judgeMarkers(cancelled, "bank", []receipt.Branch{{ID: "order-1"}}, nil)
	if !errors.Is(err, context.Canceled) {
		t.Errorf("the question ended with %v", err)
	}
}
