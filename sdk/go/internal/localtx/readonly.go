package localtx

// The database applies a session's read-only default to new transactions, but not to savepoints. If a request changes
// that default, for example in a maintenance mode, the library applies it to subsequent local transactions itself.

import (
	"slices"

	"github.com/concordat-tx/concordat/sdk/go/internal/branch"
	"github.com/concordat-tx/concordat/sdk/go/internal/localtx/sqltext"
)

func mayChangeReadOnlyDefault(traits sqltext.Traits, d *branch.Dialect) bool {
	named := slices.Contains(traits.SessionSettings, "default_transaction_read_only")
	return traits.Session && (!d.RollbackUndoesSettings || named || traits.UnknownSetting || traits.UnknownSessionSetting)
}

// followsReadOnlyDefault reports whether the transaction's access mode must be taken from the session's default.
func (tx *Tx) followsReadOnlyDefault() bool {
	return tx.branch.session.readOnlyMayDiffer && !tx.ReadOnly && !tx.readWrite
}

// inheritReadOnly looks up the session's read-only default before a transaction's first statement. It is needed only in
// databases without read-only savepoints, where the library enforces the access mode.
func (tx *Tx) inheritReadOnly() error {
	b := tx.branch
	isFirstStatement := !tx.read && !tx.Wrote && b.current != tx
	if b.Dialect.SelectReadOnlyDefault == "" || !isFirstStatement || !tx.followsReadOnlyDefault() {
		return nil
	}

	value, err := b.Ask(b.Dialect.SelectReadOnlyDefault)
	tx.ReadOnly = value == "1"
	return b.LoseAfter(err)
}
