package databases

import (
	"context"
	"crypto/rand"
	"database/sql"
	"database/sql/driver"
	"fmt"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// A database server is killed while it holds a prepared branch of a submitted and of an interactive transaction, and
// has finished one of each before. The two kinds name their branches differently, and crash recovery must keep both.
func TestServerKilledWithBothKindsPrepared(t *testing.T) {
	for _, kind := range databases {
		t.Run(kind, func(t *testing.T) {
			w := newFixture(t)
			w.changeLeader()
			marks := func(id string) []*pb.Branch {
				return []*pb.Branch{sqlBranch(pg, marking(pg, id)), sqlBranch(maria, marking(maria, id)), entry(kv, id, 0, 0)}
			}
			prepare := func(id string) *pb.SubmitRequest {
				req, err := prepareRun(within(t), w.Client, id, receipt.MaxTimeout)
				must(t, err)
				req.Wait = pb.Wait_COMPLETED
				return req
			}
			commit := func(req *pb.SubmitRequest) {
				r, err := w.Client.Submit(within(t), req)
				must(t, err)
				w.wantCommitted(r)
			}

			w.wantCommitted(w.submit(w.Client, kind+"-finished", marks(kind+"-finished")...).wait(t))
			commit(prepare(kind + "-interactive-finished"))
			submitted := w.undecided(kind+"-prepared", marks(kind+"-prepared")...)
			interactive := prepare(kind + "-interactive-prepared")

			server := serverOf(kind)
			must(t, server.kill())

			// Both are decided while the server is down. Once it is back, the votes from before would be conflicts (F2).
			w.decide()
			interactive.Wait = pb.Wait_DECIDED
			_, err := w.Client.Submit(within(t), interactive)
			must(t, err)
			eventually.True(t, "the submitted transaction is decided", func() bool {
				r, _ := w.Client.Get(within(t), &pb.GetRequest{Id: kind + "-prepared"})
				return r.GetOutcome() != pb.Outcome_OUTCOME_UNSPECIFIED
			})

			must(t, server.restart())
			interactive.Wait = pb.Wait_COMPLETED
			commit(interactive)
			w.wantCommitted(submitted.wait(t))
			w.nothingPrepared(*settleLimit)
		})
	}
}

// wantCommitted checks that a completed transaction has left its mark in both databases.
func (w *fixture) wantCommitted(r *pb.TransactionResponse) {
	w.T.Helper()
	if r.GetOutcome() != pb.Outcome_COMMIT || r.GetNeedsOperator() {
		w.T.Errorf("want a clean COMMIT, got %v", r)
	}
	for _, kind := range databases {
		if !w.hasMark(kind, r.GetId()) {
			w.T.Errorf("%s lacks the work of %s", kind, r.GetId())
		}
	}
}

// prepareRun does the work of an application and its library: in each database it prepares a branch that stores the
// mark id. It returns the request that commits them. After an error, the agents roll them back at the timeout.
func prepareRun(ctx context.Context, c *client.Client, id string, timeout time.Duration) (*pb.SubmitRequest, error) {
	req := &pb.SubmitRequest{Id: &id, Run: rand.Text()[:15], Since: new(c.Index())}
	for _, kind := range databases {
		text, err := dbs[kind].prepareBranch(ctx, kind, req, timeout)
		if err != nil {
			return nil, err
		}
		req.Receipts = append(req.Receipts, text)
	}
	return req, nil
}

// prepareBranch is the part of prepareRun in one database. It returns the receipt.
func (v *directDB) prepareBranch(ctx context.Context, kind string, req *pb.SubmitRequest, timeout time.Duration) (string, error) {
	arguments := fmt.Sprintf("'%s:%s', %d, %[3]d, false, NULL, 5", req.GetId(), req.GetRun(), timeout.Milliseconds())
	work := "INSERT INTO mark VALUES ('" + req.GetId() + "')"
	conn, err := v.Conn(ctx)
	if err != nil {
		return "", err
	}

	prepare := prepareInPostgres
	if kind == maria {
		prepare = prepareInMariaDB
	}
	text, err := prepare(ctx, conn, arguments, work)
	if err != nil {
		_ = conn.Raw(func(any) error { return driver.ErrBadConn }) // closes it: it may still be in the transaction
		return "", err
	}

	_ = conn.Close()
	return text, nil
}

// prepareInPostgres runs work between the steps "begin" and "prepare" of docs/design/libraries/branch.md, and returns the receipt.
func prepareInPostgres(ctx context.Context, conn *sql.Conn, arguments, work string) (string, error) {
	if err := executeAll(ctx, conn, "BEGIN", "CALL concordat.begin_branch("+arguments+")", work); err != nil {
		return "", err
	}
	text, branch, err := queryReceipt(ctx, conn, "SELECT concordat.name_branch(false)")
	if err != nil {
		return "", err
	}
	return text, executeAll(ctx, conn, "CALL concordat.mark_branch('"+text+"', 0)", "PREPARE TRANSACTION '"+branch.Name+"'")
}

// prepareInMariaDB is prepareInPostgres for MariaDB and MySQL.
func prepareInMariaDB(ctx context.Context, conn *sql.Conn, arguments, work string) (string, error) {
	var call string
	if err := conn.QueryRowContext(ctx, "SELECT CONCAT('CALL concordat_', DATABASE(), '.concordat_')").Scan(&call); err != nil {
		return "", err
	}
	text, branch, err := queryReceipt(ctx, conn, call+"begin_branch("+arguments+")")
	if err != nil {
		return "", err
	}
	gtrid, bqual := branch.XID()
	xid := "'" + gtrid + "','" + bqual + "'"
	return text, executeAll(ctx, conn,
		"XA START "+xid, work, call+"mark_branch(0)", "XA END "+xid, "XA PREPARE "+xid, call+"end_branch(true)")
}

func queryReceipt(ctx context.Context, conn *sql.Conn, query string) (text string, branch receipt.Branch, err error) {
	if err = conn.QueryRowContext(ctx, query).Scan(&text); err == nil {
		_, branch, err = receipt.Parse("receipt", text)
	}
	return text, branch, err
}

func executeAll(ctx context.Context, conn *sql.Conn, statements ...string) error {
	for _, statement := range statements {
		if _, err := conn.ExecContext(ctx, statement); err != nil {
			return fmt.Errorf("%s: %w", statement, err)
		}
	}
	return nil
}
