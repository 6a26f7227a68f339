package localtx

import "encoding/hex"

// localSettings tracks one local transaction's SET LOCAL values. Inside a branch, a commit only releases a savepoint,
// and PostgreSQL keeps those values, so the next local transaction would inherit a tenant or role. The library
// therefore calls stored routines to save and restore the previous values.
//
// A stored function can also change a setting without the SQL showing it. To detect this, the routines compare the
// settings listed in the concordat.setting table. A branch skips the routines if that table is empty and no statement
// changes a setting; see Branch.TracksSettings.
type localSettings struct {
	suspended string // the transaction's values, hex-encoded, while another transaction uses the connection
	changes   int
}

// saveSettings returns the SQL that must precede a change of these settings.
func (tx *Tx) saveSettings(local, session []string) []string {
	// Session-level changes need to be saved only in a hold, where another call may follow.
	needed := len(local) > 0 || len(session) > 0 && tx.branch.IsHeld()
	if !needed || tx.aborted || tx.branch.Dialect.Settings == nil {
		return nil
	}

	tx.branch.TracksSettings = true
	return []string{tx.branch.Dialect.Settings.Save(local, session)}
}

// keepSettings records that a statement changed these session settings, so that the change is not mistaken for a hidden
// one made by a function. This applies even if the branch does not track settings, because role and search_path are
// always checked. An error marks the branch as lost.
func (tx *Tx) keepSettings(session []string) {
	b := tx.branch
	if len(session) == 0 || tx.aborted || b.Dialect.Settings == nil {
		return
	}

	keep := b.Dialect.Settings.Keep(session)
	if tx.implicit {
		b.deferred = append(b.deferred, keep)
	} else {
		_ = b.Send(keep) // send it now, since the next statement may call a function that changes them again
	}
}

// resumeSettings returns the SQL that applies the transaction's settings inside a new savepoint.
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

// suspendSettings saves the transaction's settings and restores the previous values.
func (tx *Tx) suspendSettings() error {
	b := tx.branch
	if !b.TracksSettings {
		return nil
	}

	values, err := b.Ask(b.Dialect.Settings.Suspend())
	if err == nil {
		_, err = hex.DecodeString(values) // validate, because the values are later embedded in an SQL literal
	}
	tx.settings.suspended = values
	return b.LoseAfter(err)
}

// endSettings reverts the settings of a committing transaction. The SQL is deferred until the next savepoint or the
// prepare. For queries that share a savepoint, closeSharedReads does this instead.
func (tx *Tx) endSettings() {
	if b := tx.branch; b.TracksSettings && b.shared.count == 0 {
		b.deferred = append(b.deferred, b.Dialect.Settings.Restore())
	}
}
