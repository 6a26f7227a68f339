package branch

// TrackedSettings says whether a branch saves and restores settings around local transactions, and what it must catch
// up on when it starts to. Nothing here is ever cleared, because rolling back a call can make triggers pending again.
type TrackedSettings struct {
	IsTracking         bool // from the begin if the database lists settings, and otherwise from the first change
	HasCommit          bool // a local transaction has committed, and so may have left deferred triggers
	HasUntrackedCommit bool // one did so before IsTracking was set

	list SettingsList // what the pool knew when the branch began
}

// NoteCommit records that a local transaction has committed.
func (s *TrackedSettings) NoteCommit() {
	s.HasCommit = true
	s.HasUntrackedCommit = s.HasUntrackedCommit || !s.IsTracking
}

// SharesReads reports whether consecutive plain reads may use one savepoint.
func (s *TrackedSettings) SharesReads() bool { return s.list != ScopedSettings }

// SettingsList is what a pool has learned about the table concordat.setting, which lists the settings that stored code
// uses. A pool assumes the cheapest case. If that is wrong, the routines refuse the branch, and it begins again.
type SettingsList int

// The cases, in the order in which a pool learns of them.
const (
	// NoSettings: the table is empty.
	NoSettings SettingsList = iota
	// ListedSettings: every branch must save and restore the listed settings.
	ListedSettings
	// ScopedSettings: stored code changes one of them, so reads must not share a savepoint either.
	ScopedSettings
)

// settingsListOf returns the case that an error from the beginning of a branch reports, or NoSettings.
func settingsListOf(err error) SettingsList {
	switch classify(err, stepBegin).kind {
	case kindScopedSettings:
		return ScopedSettings
	case kindListedSettings:
		return ListedSettings
	}
	return NoSettings
}
