package console

import (
	"encoding/json"
	"fmt"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// An operator looks for the transaction that blocks a writer, and then for the other side of a deadlock.
func TestWhoWaitsForWhom(t *testing.T) {
	t.Parallel()
	const update, run = "UPDATE secrets SET n = n + 1", "run00001"
	server, err := dbserver.StartPostgres(nil)
	must(t, err)
	t.Cleanup(func() { must(t, server.Close()) })
	var conns []*pgx.Conn
	var statements sync.WaitGroup // that wait for locks
	databases := map[string]localcluster.Database{}
	connect := func(participant string) *pgx.Conn {
		conn, err := pgx.Connect(t.Context(), databases[participant].DSN)
		must(t, err)
		conns = append(conns, conn)
		return conn
	}
	disconnect := func() {
		for _, conn := range conns {
			_ = conn.PgConn().Conn().Close() // unlike Close, this is safe during a statement
		}
		statements.Wait()
		conns = nil
	}
	defer disconnect()
	exec := func(conn *pgx.Conn, sql string) error {
		_, err := conn.Exec(t.Context(), sql)
		return err
	}
	for _, name := range []string{"orders", "stock"} {
		database, err := server.NewDatabase(t.Context())
		must(t, err)
		databases[name] = localcluster.Database{Kind: "postgres", DSN: server.DSN(database, database)}
		must(t, exec(connect(name), "CREATE TABLE secrets AS SELECT 0 AS n"))
	}
	f := start(t, localcluster.Config{Nodes: 1, Participants: []string{"orders", "stock"}, Databases: databases})
	f.Reachable(len(f.Participants))

	begin := func(participant, id string, began int) *pgx.Conn {
		conn := connect(participant)
		sql := fmt.Sprintf("ROLLBACK; BEGIN; CALL concordat.begin_branch('%s:%s', 60000, 60000, false, NULL, 8, %d, waits => 'long', began => %d)",
			id, run, int64(receipt.RunHash(id+":"+run)), began)
		eventually.NoError(t, func() error { return exec(conn, sql) })
		return conn
	}
	const older, younger = "checkout-1", "restock-7"
	_, err = f.Client.Check(t.Context(), &pb.CheckRequest{Id: older, Run: run})
	must(t, err)

	// Each step begins the runs again, because a slow browser can outlast their timeout.
	block := func() {
		disconnect()
		must(t, exec(begin("orders", older, 1000), update))
		must(t, exec(begin("stock", younger, 2000), update))
		writer, checkout := connect("stock"), begin("stock", older, 1000)
		waits := regexp.MustCompile(fmt.Sprintf(`stock +%d +OPEN .* run `, checkout.PgConn().PID()))
		statements.Go(func() { _ = exec(checkout, update) })
		eventually.True(t, "a branch waits", func() bool { return waits.MatchString(f.command("tx", "explain", older)) })
		statements.Go(func() { _ = exec(writer, update) })
	}

	block()
	key := fmt.Sprintf("run %012x", receipt.RunKey(younger+":"+run))
	waiting := regexp.MustCompile(`(?m)^stock +\d+ +OPEN +\S+ +checkout-1 +operator/admin +\S+ +` + key + `\n(.*\n)*stock +\d+ +ORDINARY `)
	eventually.True(t, "tx list shows both waits", func() bool { return waiting.MatchString(f.command("tx", "list")) })
	var page struct{ Running explain.Sessions }
	must(t, json.Unmarshal([]byte(f.command("tx", "list", "--unfinished", "-o", "json")), &page))
	if len(page.Running.Sessions) != 4 || strings.Contains(f.command("tx", "list"), "secrets") {
		t.Errorf("the sessions are %+v", page.Running)
	}

	viewer := f.openNode(f.Nodes[0], "viewer/ann")
	block()
	viewer.visit("transactions?running=true", older, key, "Only operators see")
	viewer.until(`!document.body.textContent.includes('Not a branch')`)

	p := f.openUI()
	p.visit("transactions", "Running")
	block()
	p.press(`a[href*="running=true"]`)
	p.shows(older, key, "Not a branch")
	p.inspect("running")
	block()
	p.visit("transaction?id="+older, "The transaction is still running", "for a lock of "+key+" at stock")
	p.inspect("running-transaction")

	block()
	if err := exec(begin("orders", younger, 2000), update); err == nil {
		t.Fatal("the younger transaction has survived a deadlock")
	}
	released, err := f.Client.Release(t.Context(), &pb.ReleaseRequest{Id: younger, Run: run})
	must(t, err)
	f.reportRollback(younger, &pb.Report{
		Name: "restock", Duration: durationpb.New(time.Minute), Failure: released.GetFailure(), Participant: released.GetParticipant(),
	})
	p.visit("transaction?id="+younger, "It waited at orders for transaction checkout-1, which waited for it at stock.", "Held upcheckout-1 at stock")
	p.inspect("deadlock")

	must(t, exec(begin("orders", "refund-3", 3000), "SELECT 1"))
	f.Kill(f.Participants["stock"].Process)
	p.visit("transactions?running=true", "The sessions of stock are missing", "Open")
	p.inspect("running-incomplete")
}
