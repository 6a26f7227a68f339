package request

// A session's read-only default applies when a transaction begins, and so not to a savepoint. If the request changes it,
// as a maintenance mode does, the library applies it to the local transactions that follow.

import (
	"slices"

	"github.com/concordat-tx/concordat/sdk/go/internal/sqltext"
)

// applyReadOnlyDefault follows the savepoint of a local transaction in PostgreSQL, and ends with it.
const applyReadOnlyDefault = "SELECT pg_catalog.set_config('transaction_read_only', 'on', true)" +
	" WHERE pg_catalog.current_setting('default_transaction_read_only')::pg_catalog.bool"

func mayChangeReadOnlyDefault(traits sqltext.Traits, postgres bool) bool {
	named := slices.Contains(traits.SessionSettings, "default_transaction_read_only")
	return traits.Session && (!postgres || named || traits.UnknownSetting || traits.UnknownSessionSetting)
}

// followsReadOnlyDefault reports whether the session must be asked for the transaction's access mode.
func (tx *Tx) followsReadOnlyDefault() bool {
	return tx.Branch.session.readOnlyMayDiffer && !tx.readOnly && !tx.readWrite
}

// inheritReadOnly precedes a statement in MariaDB and MySQL, where the library enforces read-only itself.
func (tx *Tx) inheritReadOnly() error {
	b := tx.Branch
	_, mysql := b.protocol.(*mysqlProtocol)
	if begins := !tx.read && !tx.wrote && b.current != tx; !mysql || !begins || !tx.followsReadOnlyDefault() {
		return nil
	}

	value, err := first(b.conn.Query(b.r.ctx, "SELECT /*M! @@tx_read_only */ /*!80000 @@transaction_read_only */"))
	tx.readOnly = value == "1"
	return b.loseAfter(err)
}
