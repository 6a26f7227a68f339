package branch

import "github.com/concordat-tx/concordat/sdk/go/internal/wire"

// Call is the part of a branch that is replaced whole whenever a held branch passes to the next request.
type Call struct {
	// Watched means that the handler has registered callbacks to run after the commit or rollback, and that the service
	// will learn the outcome by polling this branch. Polling relies on the marker, so the branch must be prepared even
	// if it wrote nothing.
	Watched bool

	// Lost is nil while the branch is usable. Otherwise it describes what went wrong, such as a broken connection. A
	// request with a lost branch fails only if it tries to prepare.
	Lost *wire.Failure

	// Writes tracks whether the current request has written in the branch.
	Writes Writes

	// SentOwnSQL means that the library has sent SQL since the application's last statement. In MariaDB and MySQL, that
	// overwrites values such as ROW_COUNT().
	SentOwnSQL bool
}

// PassTo assigns a held branch to a request and resets the per-request state. It can also be called for the request
// that already owns the branch.
func (b *Branch) PassTo(scope *Scope) {
	b.scope = scope
	b.Call = Call{}
	b.markResumed()
}
