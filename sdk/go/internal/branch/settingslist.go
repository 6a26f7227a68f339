package branch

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
	switch {
	case hasState(err, stateScopesSettings):
		return ScopedSettings
	case hasState(err, stateListsSettings):
		return ListedSettings
	}
	return NoSettings
}

// SharesReads reports whether consecutive plain reads may use one savepoint.
func (b *Branch) SharesReads() bool { return b.settingsList != ScopedSettings }
