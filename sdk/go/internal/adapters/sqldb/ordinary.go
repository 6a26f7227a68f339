package sqldb

import (
	"cmp"
	"context"
	"database/sql"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx/sqltext"
	"github.com/concordat-tx/concordat/sdk/go/internal/request"
)

// ordinaryState is what a checkout knows about its transactions outside a run, for the sake of reads that wait.
type ordinaryState struct {
	tx        localtx.OrdinaryTx     // describes conn.tx
	txWaits   *localtx.OrdinaryWaits // of the request that began conn.tx, or nil
	isUnknown bool                   // the application controls a transaction with SQL text
}

// sendOutside is send for a statement outside a run.
func (c *conn) sendOutside(ctx context.Context, statement sqltext.SQL, s *stmt, f sendFunc) error {
	read := c.decidingRead(ctx, statement)
	mayLock := sqltext.MayNameSessionLock(statement.Text)

	// If a statement has outlived the checkout in which it was prepared, it must belong to the pool rather than to a
	// sql.Conn. It can therefore run on any real connection, unless the library needs to know which.
	if s != nil && c.borrowed == nil && s.loan != c.loans && read == nil && !mayLock {
		prepared, err := s.shared.get(ctx, c.db, statement.Text)
		if err != nil {
			return err
		}
		return f(ctx, nil, prepared, nil)
	}

	c.usedOutside = true
	return c.outside(ctx, func(t target) (err error) {
		if mayLock {
			branch.MarkSessionLock(c.borrowed.Physical())
		}
		if err := c.await(ctx, t, read); err != nil {
			return err
		}

		var prepared *sql.Stmt
		if s != nil {
			if prepared, err = s.bind(ctx, c.borrowed, t, nil); err != nil {
				return err
			}
		}
		return f(ctx, t, prepared, nil)
	})
}

// decidingRead returns nil unless the statement must wait.
func (c *conn) decidingRead(ctx context.Context, statement sqltext.SQL) *localtx.OrdinaryRead {
	c.ordinary.isUnknown = c.ordinary.isUnknown || sqltext.MayAffectTransaction(statement.Text)
	if c.ordinary.isUnknown || c.markedOutside || c.tx != nil && c.txOutside {
		return nil
	}

	waits := request.OrdinaryWaits(ctx)
	if c.tx != nil { // its statements need no context
		waits = cmp.Or(waits, c.ordinary.txWaits)
	}
	return waits.Deciding(&c.pool, statement)
}

// await precedes every statement on the borrowed connection. read may be nil.
func (c *conn) await(ctx context.Context, t target, read *localtx.OrdinaryRead) (err error) {
	switch {
	case read == nil:
	case c.tx == nil:
		err = read.Await(ctx, querier{t}, nil)
	default:
		err = read.Await(ctx, querier{t}, &c.ordinary.tx)
	}
	c.ordinary.tx.IsUsed = true
	return err
}
