package inprocess

import (
	"os"
	"testing"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// A command that ends after the cluster was created, but before its audit record, is completed by the next one.
func TestRepeatedBootstrap(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{})
		env.stopNode(0)
		env.must(os.RemoveAll(env.members[0].cfg.Cluster.DataDir))
		env.startNodes()
		replica := env.members[0].node.Replica()
		c := env.newClient(env.addresses()...)
		env.must(replica.Bootstrap(nil))
		created := replica.Status().ClusterID
		node := pb.NewMembershipClient(env.members[0].conn)
		env.leader()
		for range 2 { // the response to the first try is lost
			if resp, err := node.Bootstrap(env.ctx(), &pb.BootstrapRequest{RequestId: "first"}); err != nil || resp.GetClusterId() != created {
				t.Fatalf("got %v, %v; want the cluster %s", resp, err, created)
			}
		}
		if _, err := c.Bootstrap(env.ctx()); rpc.ReasonOf(err) != rpc.ReasonConflictingState {
			t.Errorf("a bootstrap of the complete cluster: %v", err)
		}
	})
}

// A node that has lost its disk must not call a participant unknown, because the cluster may exist.
func TestWaitingNodeDeniesNothing(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{})
		env.stopNode(0)
		env.must(os.RemoveAll(env.members[0].cfg.Cluster.DataDir))
		env.startNodes()
		_, err := pb.NewKVClient(env.members[0].conn).Read(env.ctx(), &pb.ReadRequest{Participant: "seats", Keys: []string{"k"}})
		env.wantError(err, rpc.ReasonNoLeader, "empty data directory")
		_, err = env.coordinator(0).Get(env.ctx(), &pb.GetRequest{Id: "t", Stale: true})
		env.wantError(err, rpc.ReasonNoLeader, "empty data directory")
	})
}
