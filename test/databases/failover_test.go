package databases

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/cmd/concordat/local"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// The primary is killed under load and its synchronous standby is promoted. With --synchronous-replication, commits
// continue without an operator and none is lost, also when the former primary comes back.
func TestFailover(t *testing.T) {
	ctx := within(t)
	primary, err := dbserver.StartPostgres(map[string]string{"fsync": "off"})
	must(t, err)
	t.Cleanup(func() { must(t, primary.Close()) })
	name, err := primary.NewDatabase(ctx)
	must(t, err)
	connect(t, pg, primary.DSN(name, name)).execute(t, schema...)
	standby, err := primary.Standby(ctx)
	must(t, err)
	t.Cleanup(func() { must(t, standby.Close()) })
	connect(t, pg, primary.AdminDSN(name)).execute(t, "ALTER SYSTEM SET synchronous_standby_names = '*'", "SELECT pg_reload_conf()", "CHECKPOINT")
	both := strings.Replace(primary.DSN(name, name), primary.Address(), primary.Address()+","+standby.Address(), 1) + "?target_session_attrs=read-write"
	c := cluster.Start(t, local.Config{
		Participants: []string{kv, pg},
		Databases:    map[string]local.Database{pg: {Kind: "postgres", DSN: both, Args: []string{"--synchronous-replication"}}},
	})

	var next, commits, newest atomic.Int64 // newest is the number of a recent transaction that committed
	var committed sync.Map
	var clients sync.WaitGroup
	running, stop := context.WithCancel(ctx)
	defer clients.Wait()
	defer stop()
	for range 8 {
		clients.Go(func() {
			for running.Err() == nil {
				n := next.Add(1)
				id := fmt.Sprint("t-", n)
				r, err := c.Client.Submit(ctx, &pb.SubmitRequest{Id: &id, Branches: []*pb.Branch{
					sqlBranch(pg, one(pg, "INSERT INTO mark VALUES (?)", id)), ops(operation{"op": "put", "key": "mark/" + id, "value": 1}),
				}})
				if err != nil {
					t.Errorf("%s: %v", id, err)
					return
				}
				if r.GetOutcome() == pb.Outcome_COMMIT {
					committed.Store(id, true)
					commits.Add(1)
					newest.Store(n)
				}
			}
		})
	}
	progress := func(when string) {
		want := commits.Load() + 50
		eventually.True(t, "the load commits "+when, func() bool { return commits.Load() >= want })
	}
	progress("before the failover")
	must(t, primary.Kill())
	promoted, begun := time.Now(), next.Load()
	connect(t, pg, standby.AdminDSN(name)).execute(t, "SELECT pg_promote()")
	eventually.Within(t, *resumeLimit-time.Since(promoted), "a new transaction commits after the promotion", func() bool { return newest.Load() > begun })
	t.Logf("commits continued %v after the promotion began", time.Since(promoted).Round(time.Millisecond))
	progress("after the failover")

	// The former primary is the first host of the DSN, and the agent has to connect again.
	must(t, primary.Restart(ctx))
	now := connect(t, pg, standby.AdminDSN(name))
	now.execute(t, "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '"+name+"'")
	progress("after the return of the former primary")
	stop()
	clients.Wait()

	eventually.Within(t, *settleLimit, "nothing is prepared", func() bool {
		n, err1 := now.number(ctx, "SELECT count(*) FROM pg_prepared_xacts")
		scan, err2 := c.Client.ScanKV(ctx, kv, &pb.ScanRequest{Limit: 1})
		return err1 == nil && err2 == nil && n == 0 && scan.GetLocks() == 0
	})
	marks, err := now.text(ctx, "SELECT id FROM mark")
	must(t, err)
	inKV := c.Scan(kv, "mark/")
	if want := int(commits.Load()); len(marks) != want || len(inKV) != want {
		t.Errorf("%d transactions committed, but the new primary has %d and the KV store %d", want, len(marks), len(inKV))
	}
	for _, id := range marks {
		if _, ok := committed.Load(id); !ok || inKV["mark/"+id] == "" {
			t.Errorf("%s is in the new primary; committed: %v, in the KV store: %q", id, ok, inKV["mark/"+id])
		}
	}
}
