package databases

import (
	"testing"
	"time"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/testgroup"
	"github.com/concordat-tx/concordat/test/support/workload"
)

// HTTP clients that update the same row all commit. test/http covers the KV store alone.
func TestOneRow(t *testing.T) {
	testgroup.NotAboutMySQL(t)
	testgroup.Contention(t)
	w := newFixture(t)
	account := map[string]*pb.Branch{
		kv: ops(operation{"op": "add", "key": workload.AccountKey(0), "delta": 1}),
		pg: sqlBranch(pg, change(pg, 0, 1)), maria: sqlBranch(maria, change(maria, 0, 1)),
	}
	for name, branches := range map[string][]*pb.Branch{
		pg: {account[pg]}, maria: {account[maria]},
		"kv and postgres": {account[kv], account[pg]}, "kv and mariadb": {account[kv], account[maria]},
		"postgres and mariadb": {account[pg], account[maria]},
	} {
		t.Run(name, func(t *testing.T) {
			// Rows at two participants can deadlock until the database's lock wait ends (P12).
			deadlock := time.Duration(len(branches)-1) * 2 * time.Second
			cluster.Contend(t, w.Nodes, 50, deadlock, branches...)
		})
	}
}
