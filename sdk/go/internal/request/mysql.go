package request

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"
)

// mysqlProtocol makes a branch an XA transaction of MariaDB or MySQL.
type mysqlProtocol struct {
	b           *Branch
	mariaDB     bool
	database    string
	xid         string // once the branch has a name
	hasSnapshot bool   // a plain read has run
}

// showCounters returns the session's write counters. Only they tell whether a stored function has written.
const showCounters = "SHOW SESSION STATUS WHERE Variable_name IN ('Handler_write', 'Handler_update', 'Handler_delete')"

// call returns the statement for a procedure with its arguments. Those of the database bank are in concordat_bank.
func (p *mysqlProtocol) call(procedure string) string {
	return "CALL `concordat_" + strings.ReplaceAll(p.database, "`", "``") + "`.concordat_" + procedure
}

func (p *mysqlProtocol) begin(ctx context.Context) error {
	b := p.b
	if b.pool.database.Load() == nil {
		database, err := first(b.conn.Query(ctx, "SELECT COALESCE(DATABASE(), '')"))
		if err != nil {
			return err
		}
		b.pool.database.Store(&database)
	}
	p.database = *b.pool.database.Load()

	receipt, err := first(b.conn.Query(ctx, p.call("begin_branch"+b.beginArguments())))
	if err != nil {
		return err
	}
	if err := b.setReceipt(receipt); err != nil {
		return err
	}
	p.xid = "'" + b.receipt.Run + "','" + b.receipt.Qualifier + "'"
	return p.start(ctx)
}

func (p *mysqlProtocol) start(ctx context.Context) error {
	b := p.b
	if b.isolation != "" {
		return b.exec(ctx, "SET TRANSACTION ISOLATION LEVEL "+b.isolation, "XA START "+p.xid)
	}
	return b.exec(ctx, "XA START "+p.xid)
}

func (p *mysqlProtocol) needsPrepare(ctx context.Context) (bool, error) {
	if p.b.mayHaveWritten || p.b.watched {
		return true, nil
	}
	return p.writtenSince(ctx, p.b.counters)
}

func (p *mysqlProtocol) prepare(ctx context.Context) error {
	return p.end(ctx, p.call(fmt.Sprintf("mark_branch(%t)", p.b.watched)), "XA END "+p.xid, "XA PREPARE "+p.xid)
}

func (p *mysqlProtocol) endRead(ctx context.Context) error {
	return p.end(ctx, "XA END "+p.xid, "XA ROLLBACK "+p.xid)
}

func (p *mysqlProtocol) rollback(ctx context.Context) error {
	if p.xid == "" {
		return p.end(ctx)
	}

	_ = p.b.exec(ctx, "XA END "+p.xid) // fails after a deadlock
	err := p.end(ctx, "XA ROLLBACK "+p.xid)
	if err != nil {
		p.kill(ctx)
	}
	return err
}

// end runs the statements that end the transaction, and restores the session. MariaDB takes them in one round trip.
func (p *mysqlProtocol) end(ctx context.Context, statements ...string) error {
	statements = append(statements, p.call("end_branch()"), p.call("refuse_session_locks()"))
	if p.mariaDB {
		return p.b.exec(ctx, "BEGIN NOT ATOMIC "+strings.Join(statements, "; ")+"; END")
	}
	return p.b.exec(ctx, statements...)
}

// kill ends the branch's session, if it still exists. A driver interrupts a statement by closing the connection, but
// the server goes on with the statement, and keeps the locks.
func (p *mysqlProtocol) kill(ctx context.Context) {
	p.b.discard = true
	p.b.release() // the pool may have no other connection

	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	if conn, err := p.b.connectAgain(ctx); err == nil {
		_ = conn.Exec(ctx, "KILL IS_USED_LOCK('"+p.b.receipt.Qualifier+"')")
		conn.Release(false)
	}
}

func (p *mysqlProtocol) settle(ctx context.Context, commit bool) error {
	if commit {
		return p.b.exec(ctx, "XA COMMIT "+p.xid)
	}
	return p.b.exec(ctx, "XA ROLLBACK "+p.xid)
}

func (p *mysqlProtocol) outcome(ctx context.Context, conn Conn) (string, error) {
	return first(conn.Query(ctx, p.call("branch_outcome('"+p.b.receipt.Branch()+"')")))
}

func (p *mysqlProtocol) beforeRead(ctx context.Context, tx *Tx) error {
	forBranch := p.b.counters == nil && !p.b.mayHaveWritten
	forTx := tx != nil && tx.counters == nil && !tx.wrote
	if !forBranch && !forTx {
		return nil
	}

	counters, err := p.b.conn.Query(ctx, showCounters)
	if forBranch {
		p.b.counters = counters
	}
	if forTx {
		tx.counters = counters
	}
	return err
}

func (p *mysqlProtocol) hasWritten(ctx context.Context, tx *Tx) (bool, error) {
	if tx == nil {
		return p.writtenSince(ctx, p.b.counters)
	}
	return p.writtenSince(ctx, tx.counters)
}

// writtenSince compares the counters with earlier ones, which are nil if no statement has run.
func (p *mysqlProtocol) writtenSince(ctx context.Context, earlier []string) (bool, error) {
	if earlier == nil {
		return false, nil
	}
	counters, err := p.b.conn.Query(ctx, showCounters)
	return !slices.Equal(counters, earlier), err
}
