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
	firstReader *Tx    // whose statement may have fixed the snapshot, or nil
}

// showCounters returns the session's write counters. Only they tell whether a stored function has written.
const showCounters = "SHOW SESSION STATUS WHERE Variable_name IN ('Handler_write', 'Handler_update', 'Handler_delete')"

// call returns the statement for a procedure with its arguments. Those of the database bank are in concordat_bank.
func (p *mysqlProtocol) call(procedure string) string {
	return "CALL `concordat_" + strings.ReplaceAll(p.database, "`", "``") + "`.concordat_" + procedure
}

// showStatementCounters returns how many statements that write the session has run, also inside stored routines.
const showStatementCounters = "SHOW SESSION STATUS WHERE Variable_name REGEXP '^Com_(insert|update|delete|replace|load)'"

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

	var statements []string
	if b.isolation != "" {
		statements = append(statements, "SET TRANSACTION ISOLATION LEVEL "+b.isolation)
	}
	statements = append(statements, "XA START "+p.xid)
	return b.exec(ctx, append(statements, b.beginFirstCall()...)...)
}

func (p *mysqlProtocol) needsPrepare(ctx context.Context) (bool, error) {
	if p.b.mayHaveWritten || p.b.watched {
		return true, nil
	}
	return p.hasWritten(ctx, nil)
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

// counterQuery returns the query that shows whether tx, or with nil the request, has written. MySQL's write counters
// include the temporary tables of a query. That only costs a needless prepare, but must not fail a read-only transaction.
func (p *mysqlProtocol) counterQuery(tx *Tx) string {
	if tx != nil && tx.readOnly && !p.mariaDB {
		return showStatementCounters
	}
	return showCounters
}

func (p *mysqlProtocol) beforeRead(ctx context.Context, tx *Tx) (err error) {
	b := p.b
	forBranch := b.counters == nil && !b.mayHaveWritten
	if forBranch {
		if b.counters, err = b.conn.Query(ctx, showCounters); err != nil {
			return err
		}
	}

	switch forTx := tx != nil && tx.counters == nil && !tx.wrote; {
	case forTx && forBranch && p.counterQuery(tx) == showCounters:
		tx.counters = b.counters
	case forTx:
		tx.counters, err = b.conn.Query(ctx, p.counterQuery(tx))
	}
	return err
}

func (p *mysqlProtocol) hasWritten(ctx context.Context, tx *Tx) (bool, error) {
	earlier := p.b.counters
	if tx != nil {
		earlier = tx.counters
	}
	if earlier == nil { // no statement has run
		return false, nil
	}

	counters, err := p.b.conn.Query(ctx, p.counterQuery(tx))
	return !slices.Equal(counters, earlier), err
}
