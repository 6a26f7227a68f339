package branch

import "sync/atomic"

// Effects is what the application's statements have done in a branch, over all its calls. It decides how the branch ends.
type Effects struct {
	SentWrite   bool // a statement looked like a write
	ChangedRows bool // an INSERT, UPDATE or DELETE has succeeded, so the branch is known to need a prepare
	Queried     bool // a statement of any other kind was sent

	NamedLockingCode bool // a statement has named a function or view that locks rows; see StoredCode

	sent         sentTexts
	wasCancelled atomic.Bool // the last statement's context ended, so the driver may have closed the connection
}
