package branch

// SessionLocks tracks the session locks that a branch's statements take and release, over all its calls. Package localtx
// explains why the library keeps them.
type SessionLocks struct {
	AreUsed     bool   // a statement's SQL took or released one
	HaveChanged bool   // one may have done so since keep_locks last ran
	Kept        string // the locks that keep_locks has acquired so far, in that routine's own encoding
}
