package localtx

// A session's read-only default applies when a transaction begins, and so not to a savepoint. If the request changes it,
// as a maintenance mode does, the library applies it to the local transactions that follow.

import (
	"slices"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx/sqltext"
)

func mayChangeReadOnlyDefault(traits sqltext.Traits, d *branch.Dialect) bool {
	named := slices.Contains(traits.SessionSettings, "default_transaction_read_only")
	return traits.Session && (!d.RollbackUndoesSettings || named || traits.UnknownSetting || traits.UnknownSessionSetting)
}

// followsReadOnlyDefault reports whether the session must be asked for the transaction's access mode.
func (tx *Tx) followsReadOnlyDefault() bool {
	return tx.branch.session.readOnlyMayDiffer && !tx.ReadOnly && !tx.readWrite
}

// inheritReadOnly precedes a statement in a database without read-only savepoints, where the library enforces read-only itself.
func (tx *Tx) inheritReadOnly() error {
	b := tx.branch
	if begins := !tx.read && !tx.Wrote && b.current != tx; b.Dialect.SelectReadOnlyDefault == "" || !begins || !tx.followsReadOnlyDefault() {
		return nil
	}

	value, err := b.Ask(b.Dialect.SelectReadOnlyDefault)
	tx.ReadOnly = value == "1"
	return b.LoseAfter(err)
}
