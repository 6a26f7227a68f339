package request

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/sdk/go/internal/header"
)

// postgresProtocol makes a branch a prepared transaction of PostgreSQL.
type postgresProtocol struct{ b *Branch }

func (p postgresProtocol) begin(ctx context.Context) error {
	b := p.b
	begin := "BEGIN"
	if b.isolation != "" {
		begin += " ISOLATION LEVEL " + b.isolation
	}
	b.savepoint = unused // setting it now saves the first local transaction a round trip
	return b.exec(ctx, slices.Concat(
		[]string{begin, "CALL concordat.begin_branch" + b.beginArguments()},
		b.beginFirstCall(),
		[]string{"SAVEPOINT " + txSavepoint},
	)...)
}

func (p postgresProtocol) needsPrepare(ctx context.Context) (bool, error) {
	b := p.b

	// Building the receipt from the connection's last one saves a round trip. mark_branch checks that it is still right.
	physical := b.conn.Physical()
	if last, ok := b.pool.receipts.get(physical); ok && b.ranDML {
		owner, _, _ := strings.Cut(last.Qualifier, ":")
		return true, b.setReceipt(fmt.Sprintf("%s=%s:%s:%s:%012x", last.Participant, b.r.name(), owner, header.Millis(b.r.Remaining()), rand.Uint64()>>16))
	}

	text, err := first(b.conn.Query(ctx, fmt.Sprintf("SELECT concordat.name_branch(%t)", b.watched)))
	if text == "" {
		return false, err
	}
	if err := b.setReceipt(text); err != nil {
		return false, err
	}
	b.pool.receipts.put(physical, b.receipt, b.pool.Open())
	return true, nil
}

func (p postgresProtocol) prepare(ctx context.Context) error {
	b := p.b
	err := p.keep(ctx, fmt.Sprintf("CALL concordat.mark_branch('%s', %t)", b.receipt, b.watched), "PREPARE TRANSACTION '"+b.receipt.Branch()+"'")
	if err != nil {
		b.pool.receipts.clear() // of all connections, because a retry may get another one
	}
	return err
}

// endRead commits, because a rollback would undo the application's changes to the session.
func (p postgresProtocol) endRead(ctx context.Context) error {
	return p.keep(ctx, "CALL concordat.end_read_only_branch()", "COMMIT")
}

// keep runs the statements that end the transaction and keep its work. They must not run in the savepoint of the last
// local transaction, which may have made itself read-only. That ends only with its savepoint.
func (p postgresProtocol) keep(ctx context.Context, statements ...string) error {
	return p.b.exec(ctx, slices.Concat(p.b.releaseTxSavepoint(), p.b.locks.transfer(), statements)...)
}

// rollback also releases the session's locks, which must not stay in the pool. It does so in the same round trip, because
// a pooler may give the next one to another session.
func (p postgresProtocol) rollback(ctx context.Context) error {
	return p.b.exec(ctx, "ROLLBACK", "SELECT pg_catalog.pg_advisory_unlock_all()")
}

func (p postgresProtocol) settle(ctx context.Context, commit bool) error {
	if commit {
		return p.b.exec(ctx, "COMMIT PREPARED '"+p.b.receipt.Branch()+"'")
	}
	return p.b.exec(ctx, "ROLLBACK PREPARED '"+p.b.receipt.Branch()+"'")
}

// outcome uses a parameter: with a literal, each branch would take a place in the driver's statement cache.
func (p postgresProtocol) outcome(ctx context.Context, conn Conn) (string, error) {
	return first(conn.Query(ctx, "SELECT concordat.branch_outcome($1)", p.b.receipt.Branch()))
}

func (p postgresProtocol) beforeRead(context.Context, *Tx) error { return nil }

func (p postgresProtocol) hasWritten(ctx context.Context, tx *Tx) (bool, error) {
	depth := p.b.depth()
	if tx != nil {
		depth++
	}

	answer, err := first(p.b.conn.Query(ctx, fmt.Sprintf("SELECT concordat.savepoint_has_written(%d)::pg_catalog.text", depth)))
	return answer != "false", err
}
