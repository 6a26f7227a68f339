package localtx

import (
	"encoding/hex"
	"slices"
)

// localSettings tracks one local transaction's SET LOCAL values. Inside a branch, committing a local transaction only
// releases a savepoint, which does not revert SET LOCAL. The next local transaction would inherit the values, such as a
// tenant id or a role. The library therefore calls Concordat's stored routines to save and restore the previous values.
//
// The application's own stored functions can also change settings, which the library cannot see in the SQL text. An
// administrator lists such settings in the concordat.setting table, and Concordat's routines check them for changes. A
// branch skips the routines if that table is empty and no statement changes a setting; see branch.TrackedSettings.
//
// If two local transactions are open at once, they alternate on the connection (see overlap.go). The inactive one is
// suspended: its values are saved and reverted, and then reapplied when it resumes.
type localSettings struct {
	suspended string // the transaction's values, hex-encoded, while another transaction uses the connection
	changes   int    // the number of statements in the transaction that have changed a setting
}

// runEarlierTriggers is called before the statement's transaction gets its savepoint. Deferred triggers must see the
// settings of their own local transaction, so any that are still pending have to run before a setting changes.
func (s *Statement) runEarlierTriggers() {
	b := s.branch
	if !s.changesSettings || !b.Settings.HasCommit {
		return
	}

	b.deferred = append(b.deferred, b.Dialect.Settings.EndEarlierTransactions(slices.Concat(s.changedSettings())))
	if b.savepoint == unused { // the triggers must run outside the savepoint that was set in advance
		b.savepoint = used
	}
}

// saveSettings returns the SQL that records the current values of settings before the statement changes them.
func (s *Statement) saveSettings() (statements []string) {
	b := s.branch
	if !s.changesSettings || s.tx.aborted {
		return nil
	}

	b.Settings.IsTracking = true
	if b.Settings.HasUntrackedCommit {
		statements = append(statements, b.Dialect.Settings.CheckEarlierTransactions(slices.Concat(s.changedSettings())))
	}
	return append(statements, b.Dialect.Settings.Save(s.changedSettings()))
}

// changedSettings returns the settings that the statement changes. For the routines, "?" stands for a computed name.
func (s *Statement) changedSettings() (local, session []string) {
	local = s.traits.LocalSettings
	if s.traits.UnknownSetting || s.traits.UnknownSessionSetting {
		local = append(slices.Clip(local), "?")
	}
	return local, s.traits.SessionSettings
}

// keepSettings tells Concordat's routines that the application changed these session settings explicitly. Otherwise,
// the routines would mistake the change for a hidden side effect of a stored function, and fail the run.
//
// If this step fails, the branch becomes unusable.
func (tx *Tx) keepSettings(session []string) {
	b := tx.branch
	if len(session) == 0 || tx.aborted || b.Dialect.Settings == nil {
		return
	}

	keep := b.Dialect.Settings.Keep(session)
	if tx.implicit { // an autocommit transaction has no further statements, so wait for the next round trip
		b.kept = append(b.kept, keep)
	} else {
		_ = b.Send(keep) // send it now, before the next statement can call a function that changes the settings again
	}
}

// resumeSettings returns the SQL to run right after SAVEPOINT when a local transaction starts or resumes. The SQL
// reapplies any suspended settings, and makes the savepoint read-only if readOnly or the session's default requires
// that.
func (tx *Tx) resumeSettings(readOnly bool) (statements []string) {
	d := tx.branch.Dialect
	if tx.settings.suspended != "" {
		statements = append(statements, d.Settings.Resume(tx.settings.suspended))
		tx.settings.suspended = ""
	}

	switch {
	case d.SetReadOnly == "": // the database has no read-only savepoints
	case readOnly:
		statements = append(statements, d.SetReadOnly)
	case tx.followsReadOnlyDefault():
		statements = append(statements, d.ApplyReadOnlyDefault)
	}
	return statements
}

// suspendSettings saves the transaction's settings and restores the previous values.
func (tx *Tx) suspendSettings() error {
	b := tx.branch
	if !b.Settings.IsTracking {
		return nil
	}

	values, err := b.Ask(b.Dialect.Settings.Suspend())
	if err == nil {
		_, err = hex.DecodeString(values) // validate, because the values are later embedded in an SQL literal
	}
	tx.settings.suspended = values
	return b.LoseAfter(err)
}

// endSettings reverts a committing transaction's SET LOCAL values, after the triggers that need them. To save a round
// trip, the SQL is sent with the next savepoint or the prepare. Consecutive queries that share one savepoint (see
// sharedreads.go) skip this step. Instead, when the library releases their savepoint, it verifies that no setting has
// changed.
func (tx *Tx) endSettings() {
	b := tx.branch
	b.Settings.NoteCommit()
	if b.Settings.IsTracking && b.shared.count == 0 {
		b.deferred = append(b.deferred, b.Dialect.Settings.Restore())
	}
}
