package branch

// InnoDB can neither renew a transaction's snapshot nor change its level. A branch that has only sent plain reads has
// nothing to lose, however, so it can roll back and start again under the same name. Package localtx decides when.

import (
	"context"
	"slices"
)

// A restarter is a protocol whose dialect may have SharesSnapshot.
type restarter interface {
	abandon(ctx context.Context) error // rolls the transaction back, but leaves the session in the branch
	start(ctx context.Context) error   // chooses the level, and starts the transaction
}

// StartAgain replaces the branch's transaction with a new one at the same level. An error makes the branch unusable.
func (b *Branch) StartAgain(first FirstUse) error {
	p := b.protocol.(restarter)
	b.first = first
	b.Call.Writes.Restart()

	err := p.abandon(b.scope.Ctx)
	if err == nil {
		err = p.start(b.scope.Ctx)
	}
	return b.LoseAfter(err)
}

// StartAfresh is like StartAgain, but chooses the level as Begin does.
func (b *Branch) StartAfresh(declared string, first FirstUse) error {
	b.chooseIsolation(declared, first.Isolation)
	return b.StartAgain(first)
}

// BeforeLockTest precedes the test of a read that waits, which may fill an internal temporary table too.
func (b *Branch) BeforeLockTest() {
	if p, ok := b.protocol.(*mysqlProtocol); ok {
		p.firstCounters = nil
	}
}

// BeforeTemporaryTable precedes a plain read that may fill an internal temporary table. MySQL counts such rows as
// written, so from here on HasOnlyRead counts statements. An error makes the branch unusable.
func (b *Branch) BeforeTemporaryTable() error {
	p, ok := b.protocol.(*mysqlProtocol)
	if !ok || p.mariaDB || p.statementBaseline != nil {
		return nil
	}
	if onlyRead, err := b.HasOnlyRead(); !onlyRead {
		p.statementBaseline = []string{}
		return err
	}

	var err error
	b.Call.SentOwnSQL = true
	p.statementBaseline, err = column(b.Conn.Query(b.scope.Ctx, showStatementCounters))
	return b.LoseAfter(err)
}

// HasOnlyRead asks the database whether the plain reads of a branch have written nothing, as they could through a view.
// An error makes the branch unusable.
func (b *Branch) HasOnlyRead() (bool, error) {
	p, ok := b.protocol.(*mysqlProtocol)
	if !ok || p.statementBaseline == nil {
		wrote, err := b.HasWritten(nil)
		return !wrote && err == nil, err
	}
	if len(p.statementBaseline) < statementCounters {
		return false, nil
	}

	b.Call.SentOwnSQL = true
	counters, err := column(b.Conn.Query(b.scope.Ctx, showStatementCounters))
	return err == nil && slices.Equal(counters, p.statementBaseline), b.LoseAfter(err)
}
