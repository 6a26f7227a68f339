package inprocess

import (
	"bytes"
	"path/filepath"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/cluster/backup"
	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// A backup is restored beside the original and started with its configuration, so it announces the original's
// addresses as its own.
func TestClientOfACopyStaysThere(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(t *testing.T) {
		env := newEnv(t, options{}, "seats")
		original := env.members[0]
		file, err := env.client.Backup(env.ctx())
		env.must(err)
		state, _, err := backup.Read(bytes.NewReader(file))
		env.must(err)
		cfg := original.cfg
		address := env.network.newAddress()
		cfg.Advertise = original.address
		cfg.Cluster.DataDir = filepath.Join(env.dir, "copy")
		cfg.RPCListener = env.network.Listen(address)
		cfg.HTTPListener = env.network.Listen(env.network.newAddress())
		cfg.Cluster.Listener = env.network.Listen(env.network.newAddress())
		env.must(backup.Restore(state, cfg.Cluster.DataDir, original.id, "test"))
		restored, err := node.Start(cfg)
		env.must(err)
		defer restored.Close()
		env.waitUntil("the copy leads", restored.Leads)

		reader := env.newClient(address)
		if all := reader.StatusAll(env.ctx()); len(all) != 1 || all[0].Status.GetGeneration() != 2 {
			t.Errorf("the nodes of the copy are %v", all)
		}
		env.mustCommit(request("later", pb.Wait_DECIDED, branch("seats", add("y", 1))))
		if resp, err := reader.Get(env.ctx(), &pb.GetRequest{Id: "later"}); resp.GetOutcome() == pb.Outcome_COMMIT {
			t.Errorf("the client of the copy reads the original: %v, %v", resp, err)
		}
		_, err = env.newClient(address).Submit(env.ctx(), request("t", pb.Wait_DECIDED, branch("seats", add("x", 1))))
		env.wantError(err, rpc.ReasonParticipantUnavailable, "restored from a backup")
		_, err = env.newClient(address, original.address).Submit(env.ctx(), request("t", pb.Wait_DECIDED, branch("seats", add("x", 1))))
		env.wantError(err, rpc.ReasonWrongCluster, "restored copy")
		env.waitUntil("the original raises an alert", func() bool {
			alerts, _ := env.client.ListAlerts(env.ctx())
			return strings.Contains(alerts.String(), "different timelines")
		})
	})
}
