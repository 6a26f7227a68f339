package postgres

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus/testutil"

	"github.com/concordat-tx/concordat/participant/internal/sqlbranch"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// The census and its metrics report the owner of each prepared transaction and the sessions it blocks.
func TestCensus(t *testing.T) {
	p := exclusiveServer(t, fast) // the census covers the whole server
	b, s := openStoreOn(t, p, Options{})
	w := work("t", 1, addOne("k"))
	mustPrepare(t, s, w)
	b.do("CREATE TABLE strange (n int)")
	other := sqlbranch.Owner{Cluster: "c2", Participant: "suite"}.GID(w.Ref)
	for _, gid := range []string{"by hand", other} {
		b.do("BEGIN", "INSERT INTO strange VALUES (1)", "PREPARE TRANSACTION '"+gid+"'")
	}
	waiting := connect(t, b.dsn)
	ctx, stop := context.WithCancel(t.Context())
	waited := make(chan error, 1)
	pid := fmt.Sprint(waiting.PgConn().PID())
	go func() {
		_, err := waiting.Exec(ctx, "INSERT INTO counts VALUES ('k', 1)")
		waited <- err
	}()
	var c *pb.CensusResponse
	eventually.NoError(t, func() (err error) {
		if c, err = s.Census(within(t)); err != nil {
			return err
		}
		if len(c.GetPrepared()) != 3 || !slices.Equal(c.GetPrepared()[0].GetBlocks(), []string{pid}) {
			return fmt.Errorf("%v", c)
		}
		return nil
	})
	for i, want := range []pb.PreparedTransaction_Owner{pb.PreparedTransaction_OURS, pb.PreparedTransaction_FOREIGN, pb.PreparedTransaction_OTHER_CLUSTER} {
		got := c.GetPrepared()[i]
		if got.GetOwner() != want || (got.GetId() == w.ID) != (i == 0) || got.GetAgeSeconds() <= 0 || got.GetAgeSeconds() > 600 || got.GetDatabase() == "" {
			t.Errorf("%v, want owner %v", got, want)
		}
	}
	if c.GetCapacity() != 200 || c.GetHorizon() == "" {
		t.Errorf("capacity %d, horizon %q", c.GetCapacity(), c.GetHorizon())
	}
	text := `
# HELP concordat_database_blocked_sessions Number of database sessions blocked by a prepared transaction, by the transaction's owner. MySQL and MariaDB do not identify the blocking transaction, so on those servers the value is 0 unless exactly one transaction is prepared.
# TYPE concordat_database_blocked_sessions gauge
concordat_database_blocked_sessions{whose="foreign"} 0
concordat_database_blocked_sessions{whose="other_cluster"} 0
concordat_database_blocked_sessions{whose="other_participant"} 0
concordat_database_blocked_sessions{whose="ours"} 1
# HELP concordat_database_prepared Number of prepared transactions on the database server, by owner. For MySQL, this metric and the related ones are 0 until some transaction has been prepared or idle for about a minute.
# TYPE concordat_database_prepared gauge
concordat_database_prepared{whose="foreign"} 1
concordat_database_prepared{whose="other_cluster"} 1
concordat_database_prepared{whose="other_participant"} 0
concordat_database_prepared{whose="ours"} 1
# HELP concordat_database_up 1 if the agent's monitoring query to the database succeeded within 2 seconds during this scrape, otherwise 0.
# TYPE concordat_database_up gauge
concordat_database_up 1
`
	eventually.NoError(t, func() error { // a scrape gives up after 2 s
		return testutil.CollectAndCompare(s.Collectors()[0], strings.NewReader(text),
			"concordat_database_prepared", "concordat_database_blocked_sessions", "concordat_database_up")
	})
	stop()
	<-waited
	must(t, p.Kill())
	if n := testutil.CollectAndCount(s.Collectors()[0], "concordat_database_prepared"); n != 0 {
		t.Error("prepared transactions are reported while the server is down")
	}
	must(t, p.Restart(t.Context())) // for the clean-up
}
