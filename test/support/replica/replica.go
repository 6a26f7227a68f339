// Package replica gives the unit tests of the leader's parts a real log without a node. It is not public: its API may
// change in any release.
package replica

import (
	"context"
	"math/rand/v2"
	"testing"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/test/support/simnet"
)

// Lead returns the only replica of a new cluster, which leads as node n1 until the test ends. Call it in virtual time.
func Lead(t *testing.T) (*cluster.Replica, cluster.Leadership) {
	t.Helper()
	cfg := cluster.DefaultConfig()
	cfg.NodeID = "n1"
	cfg.DataDir = t.TempDir()
	cfg.Logger = hclog.NewNullLogger()
	cfg.Peers = []cluster.Peer{{ID: "n1", Address: "10.0.0.1:1"}}
	cfg.Listener = simnet.New(rand.New(rand.NewPCG(1, 1)), 0).Listen("10.0.0.1:1")
	cfg.RPCAddress = "10.0.0.1:2"
	cfg.HTTPAddress = "10.0.0.1:3"

	r, err := cluster.Open(cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = r.Close(context.Background()) })
	if err := r.Bootstrap(nil); err != nil {
		t.Fatal(err)
	}

	won := make(chan cluster.Leadership, 1)
	go func() {
		_ = r.RunLeadership(t.Context(), func(ctx context.Context, l cluster.Leadership) {
			won <- l
			<-ctx.Done()
		})
	}()
	return r, <-won
}

// Apply logs a command, and fails the test unless the state machine accepts it.
func Apply(t *testing.T, r *cluster.Replica, c *fsmpb.Command) fsm.Result {
	t.Helper()
	result, err := r.Propose(t.Context(), c)
	if err != nil || result.Rejection != nil {
		t.Fatalf("%v: %v, %v", c, result.Rejection, err)
	}
	return result
}

// Register logs the registration of a participant.
func Register(t *testing.T, r *cluster.Replica, c *fsmpb.RegisterParticipant) {
	t.Helper()
	Apply(t, r, &fsmpb.Command{Kind: &fsmpb.Command_RegisterParticipant{RegisterParticipant: c}})
}
