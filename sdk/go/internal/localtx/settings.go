package localtx

import "encoding/hex"

// localSettings tracks the SET LOCAL of one transaction. PostgreSQL keeps such a setting when the savepoint is released,
// so the next transaction would run with a foreign tenant or role. Routines save the earlier values and restore them.
// They also compare the settings that the database lists, to find what functions have changed. A branch that has neither
// reason does not call them: see Branch.TracksSettings.
type localSettings struct {
	suspended string // the transaction's own values in hexadecimal, while it is not current
	changes   int
}

// saveSettings returns the SQL that must precede a change of these settings.
func (tx *Tx) saveSettings(local, session []string) []string {
	// A change for the session is undone only if another call follows.
	needed := len(local) > 0 || len(session) > 0 && tx.branch.IsHeld()
	if !needed || tx.aborted || tx.branch.Dialect.Settings == nil {
		return nil
	}

	tx.branch.TracksSettings = true
	return []string{tx.branch.Dialect.Settings.Save(local, session)}
}

// keepSettings follows a statement that has changed these settings for the session. Without it, the comparison would
// take that change for a function's. Every branch compares role and search_path, even if it tracks no settings.
// An error loses the branch.
func (tx *Tx) keepSettings(session []string) {
	b := tx.branch
	if len(session) == 0 || tx.aborted || b.Dialect.Settings == nil {
		return
	}

	keep := b.Dialect.Settings.Keep(session)
	if tx.implicit {
		b.deferred = append(b.deferred, keep)
	} else {
		_ = b.Send(keep) // the transaction's next statement may call a function that changes them again
	}
}

// resumeSettings returns the SQL that gives a new savepoint the transaction's settings.
func (tx *Tx) resumeSettings(readOnly bool) (statements []string) {
	d := tx.branch.Dialect
	if tx.settings.suspended != "" {
		statements = append(statements, d.Settings.Resume(tx.settings.suspended))
		tx.settings.suspended = ""
	}

	switch {
	case d.SetReadOnly == "":
	case readOnly:
		statements = append(statements, d.SetReadOnly)
	case tx.followsReadOnlyDefault():
		statements = append(statements, d.ApplyReadOnlyDefault)
	}
	return statements
}

// suspendSettings restores the earlier values, and remembers those of the transaction.
func (tx *Tx) suspendSettings() error {
	b := tx.branch
	if !b.TracksSettings {
		return nil
	}

	values, err := b.Ask(b.Dialect.Settings.Suspend())
	if err == nil {
		_, err = hex.DecodeString(values) // they go back in a literal
	}
	tx.settings.suspended = values
	return b.LoseAfter(err)
}

// endSettings ends the settings of the current transaction, which commits. That waits for the round trip of the next
// savepoint or of the prepare. Shared reads end theirs together.
func (tx *Tx) endSettings() {
	if b := tx.branch; b.TracksSettings && b.shared.count == 0 {
		b.deferred = append(b.deferred, b.Dialect.Settings.Restore())
	}
}
