package inprocess

import (
	"fmt"
	"net"
	"net/http"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// A rolling update stops the next node as soon as the last one is ready, so a node that starts must first catch up.
func TestReadiness(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{nodes: 3}, "store")
		awaitReady := func(nodes ...int) {
			for _, i := range nodes {
				env.waitUntil(env.members[i].id+" is ready", func() bool { return env.isReady(i) })
			}
		}
		commits := 0
		commit := func(n int) (index uint64) {
			for range n {
				commits++
				env.mustCommit(request(fmt.Sprint("t", commits), pb.Wait_COMPLETED, branch("store", add("k", 1))))
			}
			return env.members[env.leader()].node.Replica().Status().AppliedIndex
		}
		delayLog := func(i int, by time.Duration) {
			host, _, _ := net.SplitHostPort(env.members[i].raft)
			env.network.SlowDown(env.members[env.leader()].id, host, by)
		}
		wantCaughtUp := func(i int, index uint64) {
			awaitReady(i)
			if st := env.members[i].node.Replica().Status(); st.AppliedIndex < index || !st.Voter {
				t.Errorf("%s is ready at index %d of %d; voter: %t", st.NodeID, st.AppliedIndex, index, st.Voter)
			}
		}

		env.step("a new cluster becomes ready without any transaction", func() { awaitReady(0, 1, 2) })
		env.step("a restarted node is ready when it has caught up", func() {
			follower := env.follower()
			env.stopNode(follower)
			index := commit(100)
			delayLog(follower, 100*time.Millisecond)
			env.startNodes()
			wantCaughtUp(follower, index)
		})
		env.step("it stays ready while it lags", func() {
			follower := env.follower()
			delayLog(follower, 100*time.Millisecond)
			lagged := false
			for range 20 {
				index := commit(1)
				lagged = lagged || env.members[follower].node.Replica().Status().AppliedIndex < index
				if start := time.Now(); !env.isReady(follower) || time.Since(start) > 50*time.Millisecond {
					t.Fatal("the readiness of a running node depends on its lag")
				}
			}
			if !lagged {
				t.Error("the node has never lagged")
			}
			delayLog(follower, 0)
		})
		env.step("all nodes become ready after a crash of the whole cluster", func() {
			env.crashNodes()
			env.startNodes()
			awaitReady(0, 1, 2)
		})
		env.step("a node that joins is ready when it votes", func() {
			index := commit(1)
			self := cluster.Peer{ID: "n4", Address: env.network.newAddress()}
			joining := env.newMember(self, []cluster.Peer{self})
			env.must(node.Join(env.ctx(), joining.cfg, env.addresses()))
			env.members = append(env.members, joining)
			delayLog(3, 50*time.Millisecond)
			env.startNodes()
			wantCaughtUp(3, index)
		})
	})
}

func (env *testEnv) isReady(i int) bool {
	env.t.Helper()
	resp, err := env.http.Get("https://" + env.members[i].cfg.HTTPAdvertise + "/readyz")
	env.must(err)
	defer resp.Body.Close()
	return resp.StatusCode == http.StatusOK
}
