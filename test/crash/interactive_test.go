//go:build soak

package crash

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/certs"
	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/dbserver"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/failpoint"
)

// ledger is the participant whose branches the test prepares, as an application does.
const ledger = "ledger"

// interactive reports whether only interactive transactions reach the point.
func (c testCase) interactive() bool {
	return c.role == "agent" || c.at("leader.settle.") || strings.Contains(c.point, ".release.") || strings.Contains(c.point, ".outcomes.")
}

// database is a PostgreSQL database and its agent.
type database struct {
	agent *localcluster.Process
	pool  *pgxpool.Pool
	// asAgent has a connection to each node, with the agent's identity.
	asAgent map[string]*rpc.Conn
	since   uint64
}

// startInteractiveHarness is startHarness with the participant ledger.
func startInteractiveHarness(t *testing.T) *harness {
	t.Helper()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	server, err := dbserver.StartPostgres(nil)
	must(err)
	t.Cleanup(func() { must(server.Close()) })
	name, err := server.NewDatabase(t.Context())
	must(err)
	db := &database{asAgent: map[string]*rpc.Conn{}}
	dsn := server.DSN(name, name)
	db.pool, err = pgxpool.New(t.Context(), dsn+"?default_query_exec_mode=simple_protocol")
	must(err)
	t.Cleanup(db.pool.Close)
	_, err = db.pool.Exec(t.Context(), "CREATE TABLE done (id text PRIMARY KEY)")
	must(err)

	h := startHarness(t)
	for _, n := range h.Nodes {
		conn, err := certs.Dial(n.RPC, auth.Participant.Named(ledger))
		must(err)
		t.Cleanup(func() { _ = conn.Close() })
		db.asAgent[n.ID] = conn
	}
	port, reservation, err := localcluster.ReservePort()
	must(err)
	t.Cleanup(func() { _ = reservation.Close() })
	args := []string{"agent", "postgres", "--name", ledger, "--listen", fmt.Sprintf("127.0.0.1:%d", port), "--nodes", strings.Join(h.Addresses(), ",")}
	db.agent = localcluster.NewProcess(ledger, cluster.Program("concordat"), h.Dir, args, []string{failpoint.DirVariable + "=" + h.points, "CONCORDAT_DSN=" + dsn})
	t.Cleanup(func() { _ = db.agent.Kill() })
	h.db = db
	h.restartExited()
	eventually.True(t, "the leader has bound "+ledger, func() bool {
		d, err := h.Client.DescribeParticipant(cluster.Within(t, 2*time.Second), ledger)
		return err == nil && d.GetClusterId() != ""
	})
	status, err := h.Client.Status(cluster.Within(t, cluster.Patience), "")
	must(err)
	db.since = status.GetIndex()
	return h
}

// runInteractiveCase crashes a process at a point of interactive transactions, and audits the result.
func (h *harness) runInteractiveCase(c testCase) {
	h.T.Helper()
	victim := h.db.agent
	step := h.runs
	if c.role != "agent" {
		victim = h.victim(c.role)
	}
	if c.at("agent.owner.") {
		step = func() []*tx { h.transfer(h.followerNow()); return h.runs() }
	}
	h.auditRuns(h.crashAt(victim, c.point, h.keepRole(victim, c.role, step)))
}

// runs concurrently runs interactive transactions: one with a service's branch, one with the caller's own, one with
// payloads, one whose payload fails, and via each node one that is released and one that times out.
func (h *harness) runs() []*tx {
	h.round++
	txs := []*tx{h.transaction("commit", "", ""), h.transaction("abort", "", `,{"op":"check","key":"never","exists":true}`)}
	add := func(kind, suffix string, via *rpc.Conn) {
		txs = append(txs, &tx{kind: kind, via: via, req: &pb.SubmitRequest{Id: new(fmt.Sprintf("r%d-%s%s", h.round, kind, suffix))}})
	}
	add("service", "", nil)
	add("own", "", nil)
	for id := range h.direct {
		add("released", "-"+id, h.direct[id])
		add("orphan", "-"+id, h.db.asAgent[id])
	}
	var callers sync.WaitGroup
	for _, x := range txs {
		callers.Go(func() {
			if err := h.db.prepare(cluster.Within(h.T, cluster.Patience), x); err != nil {
				h.T.Errorf("prepare %s: %v", x.req.GetId(), err)
			} else if h.endRun(x); x.kind == "own" && x.outcome == pb.Outcome_COMMIT {
				_, _ = h.db.pool.Exec(cluster.Within(h.T, callTimeout), "COMMIT PREPARED $1", branchOf(x)) // the agent may be first
			}
		})
	}
	callers.Wait()
	return txs
}

// prepare prepares a branch that inserts the id of x, and adds its receipt to the request.
func (db *database) prepare(ctx context.Context, x *tx) error {
	return db.pool.AcquireFunc(ctx, func(conn *pgxpool.Conn) error {
		x.req.Run = "run00001"
		x.req.Since = &db.since
		x.req.Receipts = make([]string, 1)
		_, err := conn.Exec(ctx, "BEGIN; CALL concordat.begin_branch($1, $2, $2, false, NULL, 5); INSERT INTO done VALUES ($3)",
			x.req.GetId()+":"+x.req.GetRun(), receipt.MaxTimeout.Milliseconds(), x.req.GetId())
		if err := errors.Join(err, conn.QueryRow(ctx, "SELECT concordat.name_branch(false)").Scan(&x.req.Receipts[0])); err != nil {
			return err
		}
		named := x.req.Receipts[0]
		if x.kind == "own" {
			x.req.Receipts, x.req.OwnReceipts = nil, x.req.Receipts
		}
		_, err = conn.Exec(ctx, "CALL concordat.mark_branch($1, 0); PREPARE TRANSACTION $2", named, branchOf(x))
		return err
	})
}

// branchOf returns the name of the application branch of x.
func branchOf(x *tx) string {
	return strings.TrimPrefix(slices.Concat(x.req.GetReceipts(), x.req.GetOwnReceipts())[0], ledger+"=")
}

// endRun sends the request that ends the run of x, and records the outcome if it gets one.
func (h *harness) endRun(x *tx) {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	switch x.kind {
	case "released":
		r, err := pb.NewCoordinatorClient(x.via).Release(ctx, &pb.ReleaseRequest{Id: x.req.GetId(), Run: x.req.GetRun(), Since: x.req.Since, Receipts: x.req.GetReceipts()})
		x.outcome = r.GetOutcome()
		x.err = err
	case "orphan": // the agent would ask only one node, and only after the timeout
		b, _ := receipt.ParseBranch(branchOf(x))
		r, err := pb.NewCoordinatorClient(x.via).ApplicationOutcomes(ctx, &pb.ApplicationOutcomesRequest{Participant: ledger, Epoch: b.Epoch, TimedOut: []string{b.Name}})
		if x.err = err; len(r.GetDecisions()) > 0 {
			x.outcome = r.GetDecisions()[0].GetOutcome()
		}
	default:
		h.run(x)
	}
}

// auditRuns checks that no crash has changed the outcome of a run, that the database has the rows of exactly the
// committed runs, and that no branch and no marker is left.
func (h *harness) auditRuns(txs []*tx) {
	h.T.Helper()
	for _, x := range txs {
		eventually.True(h.T, x.req.GetId()+" has an outcome", func() bool {
			if x.outcome == pb.Outcome_OUTCOME_UNSPECIFIED {
				h.endRun(x)
			}
			return x.outcome != pb.Outcome_OUTCOME_UNSPECIFIED
		})
		if x.via == nil {
			h.confirmOutcome(x)
		} else if _, err := h.Client.Submit(cluster.Within(h.T, cluster.Patience), x.req); rpc.ReasonOf(err) != rpc.ReasonRunRefused {
			h.T.Errorf("%s was refused, but its Submit returns %v", x.req.GetId(), err)
		}
	}
	query := func(sql string) []string {
		rows, _ := h.db.pool.Query(cluster.Within(h.T, cluster.Patience), sql) // CollectRows returns the error
		list, err := pgx.CollectRows(rows, pgx.RowTo[string])
		if err != nil {
			h.T.Fatal(err)
		}
		return list
	}
	eventually.True(h.T, "no branch is prepared", func() bool { return len(query("SELECT gid FROM pg_prepared_xacts")) == 0 })
	eventually.True(h.T, "no marker is left", func() bool { return len(query("SELECT branch FROM concordat.marker")) == 0 })
	done := query("SELECT id FROM done")
	for _, x := range txs {
		want := x.via == nil && x.kind != "abort"
		if exists := slices.Contains(done, x.req.GetId()); exists != want || (x.outcome == pb.Outcome_COMMIT) != want {
			h.T.Errorf("the row of %s exists: %v; the outcome is %v: %v", x.req.GetId(), exists, x.outcome, x.reason)
		}
	}
	if list, err := h.Client.List(cluster.Within(h.T, cluster.Patience), &pb.ListRequest{Heuristic: true}); err != nil || len(list.GetTransactions()) > 0 {
		h.T.Errorf("heuristics: %v, %v", list.GetTransactions(), err)
	}
	h.audit(slices.DeleteFunc(txs, func(x *tx) bool { return len(x.req.GetBranches()) == 0 }), true)
}
