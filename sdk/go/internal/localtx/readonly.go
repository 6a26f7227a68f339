package localtx

// The database applies a session's read-only default to new transactions, but not to savepoints. If a request changes
// that default, for example in a maintenance mode, the library applies it to subsequent local transactions itself.

import (
	"slices"

	"github.com/concordat-tx/concordat/sdk/go/internal/localtx/sqltext"
	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// mayChangeReadOnlyDefault reports whether a statement with these traits could change the session's read-only default.
// It must name that default, or in PostgreSQL change a setting whose name the SQL does not reveal.
func mayChangeReadOnlyDefault(traits sqltext.Traits) bool {
	named := traits.NamesReadOnly || slices.Contains(traits.SessionSettings, "default_transaction_read_only")
	return traits.Session && (named || traits.UnknownSetting || traits.UnknownSessionSetting)
}

// followsReadOnlyDefault reports whether the library must apply the session's default to this transaction. That is the
// case if the default may have changed, and the transaction asked for neither READ ONLY nor READ WRITE.
func (tx *Tx) followsReadOnlyDefault() bool {
	return tx.branch.session.readOnlyMayDiffer && !tx.ReadOnly && !tx.readWrite
}

// checkAccessMode rejects a write in a read-only transaction, unless the database would reject it itself.
func (s *Statement) checkAccessMode() error {
	if err := s.tx.inheritReadOnly(); err != nil {
		return err
	}
	if s.traits.DML && s.tx.ReadOnly && s.branch.Dialect.SetReadOnly == "" {
		return wire.Errorf("read-with-side-effects", "concordat: cannot write in a read-only transaction")
	}
	return nil
}

// inheritReadOnly looks up the session's read-only default before a transaction's first statement. It is needed only in
// MariaDB and MySQL, which have no read-only savepoints, so that the library must reject writes itself. For PostgreSQL,
// see resumeSettings.
func (tx *Tx) inheritReadOnly() error {
	b := tx.branch
	isFirstStatement := !tx.read && !tx.Wrote && b.current != tx
	if b.Dialect.SelectReadOnlyDefault == "" || !isFirstStatement || !tx.followsReadOnlyDefault() {
		return nil
	}

	value, err := b.Ask(b.Dialect.SelectReadOnlyDefault)
	tx.ReadOnly = value == "1"
	return b.LoseAfter(err) // an error makes the branch unusable
}
