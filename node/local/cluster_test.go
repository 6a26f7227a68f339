package local_test

import (
	"testing"

	"github.com/concordat-tx/concordat/node/local"
)

// A cluster must not choose the port of another cluster, even while no process listens on it.
func TestClustersShareNoAddress(t *testing.T) {
	taken := map[string]bool{}
	for range 80 {
		c, err := local.Plan(local.Config{Dir: t.TempDir(), Binary: "concordat", Nodes: 3, Participants: []string{"p1"}})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = c.Close() })
		for _, n := range c.Nodes {
			for _, address := range []string{n.RPC, n.HTTP, n.Raft} {
				if taken[address] {
					t.Errorf("two clusters use %s", address)
				}
				taken[address] = true
			}
		}
	}
}
