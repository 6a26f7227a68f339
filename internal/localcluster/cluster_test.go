package localcluster_test

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/internal/localcluster"
)

// A cluster must not choose the port of another cluster, even while no process listens on it.
func TestClustersShareNoAddress(t *testing.T) {
	taken := map[string]bool{}
	for range 80 {
		c, err := localcluster.Plan(localcluster.Config{Dir: t.TempDir(), Binary: "concordat", Insecure: true, Nodes: 3, Participants: []string{"p1"}})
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

func TestReadySaysWhatIsMissing(t *testing.T) {
	c, err := localcluster.Plan(localcluster.Config{Dir: t.TempDir(), Nodes: 1, Insecure: true})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 0)
	defer cancel()
	if err := c.Ready(ctx); !errors.Is(err, context.DeadlineExceeded) || !strings.Contains(err.Error(), "no leader has responded") {
		t.Errorf("Ready of a cluster that was not started: %v", err)
	}
}
