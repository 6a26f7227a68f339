package retention

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node/internal/coordinator/metrics"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/test/support/replica"
)

// Forget proposes one batch after another while a backlog remains. A failed proposal leaves the backlog as it is, so
// continuing would be a busy loop.
func TestForgetStopsAtAFailedProposal(t *testing.T) {
	// This timeout is in real time, because a busy loop stops the virtual clock.
	leadership, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	_ = leadership.Done() // creates the channel outside the bubble

	synctest.Test(t, func(t *testing.T) {
		r, won := replica.Lead(t)
		var finished sync.WaitGroup
		for i := range 5000 {
			refuse := &fsmpb.Command{Kind: &fsmpb.Command_Refuse{Refuse: &fsmpb.Refuse{Id: fmt.Sprint(i)}}}
			finished.Go(func() { _, _ = r.Propose(t.Context(), refuse) })
		}
		finished.Wait()

		state, _ := replicated.New(leadership, r, won, fsm.Attempt{})
		var hasBacklog bool
		r.View(func(m *fsm.Machine) { _, hasBacklog = m.NextForget(0, 0, 0) })
		if !hasBacklog {
			t.Fatal("one command can forget all transactions")
		}

		keeper := New(Deps{State: state, Metrics: metrics.New(prometheus.NewRegistry()), Log: hclog.NewNullLogger()})
		if err := r.Close(t.Context()); err != nil {
			t.Fatal(err)
		}
		keeper.Forget()
		if leadership.Err() != nil {
			t.Error("Forget kept proposing until the leadership ended")
		}
	})
}
