package inprocess

import (
	"os"
	"testing"

	"github.com/concordat-tx/concordat/rpc"
)

// A command that ends after the cluster was created, but before its audit record, is completed by the next one.
func TestRepeatedBootstrap(t *testing.T) {
	t.Parallel()
	env := newEnv(t, options{})
	env.stopNode(0)
	env.must(os.RemoveAll(env.members[0].cfg.Cluster.DataDir))
	env.startNodes()
	replica, c := env.members[0].node.Replica(), env.newClient(env.addresses()...)
	env.must(replica.Bootstrap(nil))
	created := replica.Status().ClusterID
	if resp, err := c.Bootstrap(env.ctx()); err != nil || resp.GetClusterId() != created {
		t.Fatalf("got %v, %v; want the cluster %s", resp, err, created)
	}
	if _, err := c.Bootstrap(env.ctx()); rpc.ReasonOf(err) != rpc.ReasonConflictingState {
		t.Errorf("a bootstrap of the complete cluster: %v", err)
	}
}
