package branch

import (
	"context"
	"errors"
)

// Test mode lets an application's unit tests run without a cluster. Nothing is prepared: each branch is an ordinary
// transaction, which the caller commits once the transaction function has succeeded.

// testDialect returns the dialect for test mode, where Concordat's stored routines are not installed. If the database
// is not PostgreSQL, it could be anything, even a mock, so the library assumes only that it supports savepoints.
func testDialect(postgres bool) *Dialect {
	d := mysqlDialect
	if postgres {
		d = postgresDialect
		d.ForbidWrites, d.CheckNoWrites = d.SetReadOnly, ""
	}

	// Turn off every feature that needs a stored routine or depends on the behavior of a particular server.
	d.Settings = nil
	d.Locks = nil
	d.BeginSharedReads, d.SelectSharedWrites = "", ""
	d.selectParticipant = ""
	d.SharesSnapshot = false
	d.CountsWrites = false
	d.SelectReadOnlyDefault = ""
	d.mayBeMock = true
	return &d
}

// testProtocol implements a branch as an ordinary transaction that stays open until it is settled. It uses no stored
// routines, so writes are detected only by scanning the SQL.
type testProtocol struct {
	b       *Branch
	mariaDB bool
	end     func(commit bool) error // nil until the transaction has begun
}

func (p *testProtocol) begin(ctx context.Context, then []string) error {
	if err := p.start(ctx); err != nil {
		return err
	}
	return p.b.Exec(ctx, then...)
}

func (p *testProtocol) start(ctx context.Context) (err error) {
	level := p.b.isolation.level
	if p.b.Dialect.SharesSnapshot {
		if level, err = p.b.chooseLevel(p.mariaDB); err != nil {
			return err
		}
	}
	p.end, err = p.b.Conn.Begin(context.WithoutCancel(ctx), level)
	return err
}

func (p *testProtocol) abandon(context.Context) error {
	end := p.end
	p.end = nil
	return end(false)
}

func (p *testProtocol) rollback(context.Context) error {
	if p.end == nil {
		return nil
	}
	return p.end(false)
}

// needsPrepare always returns true, and prepare does nothing. Together they keep the transaction open until settle.
func (p *testProtocol) needsPrepare(context.Context, step) (bool, error) { return true, nil }

func (p *testProtocol) prepare(context.Context, []string) error           { return nil }
func (p *testProtocol) endRead(context.Context, []string) error           { return p.end(true) }
func (p *testProtocol) settle(_ context.Context, commit bool) error       { return p.end(commit) }
func (p *testProtocol) maySettle() bool                                   { return true }
func (p *testProtocol) limitLockWaits() []string                          { return nil }
func (p *testProtocol) restoreVariables() []string                        { return nil }
func (p *testProtocol) beforeRead(context.Context, *Writes) error         { return nil }
func (p *testProtocol) hasWritten(context.Context, *Writes) (bool, error) { return false, nil }

// commitOnePhase, outcome and protectedReads are never needed in test mode.
func (p *testProtocol) commitOnePhase(context.Context, []string) error { return errors.ErrUnsupported }

func (p *testProtocol) outcome(context.Context, Conn) (string, error) {
	return "", errors.ErrUnsupported
}

func (p *testProtocol) protectedReads(context.Context, string) (string, error) {
	return "", errors.ErrUnsupported
}
