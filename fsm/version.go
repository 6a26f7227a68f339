package fsm

import (
	"errors"
	"fmt"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// MaxVersion is the highest cluster version that this program supports. It also supports all lower ones.
//
// The cluster version fixes the commands in the log and their effects, the format of snapshots, and the messages
// between nodes. A change to any of them needs a new version, and must stay unused until Machine.Version has
// reached it (ADR 0041).
const MaxVersion = 3

// versionEqualAudit is the first version in which all replicas have the same audit log. The releases that support only
// version 1 disagree on which records a full log drops, and therefore also on the numbers of later records.
const versionEqualAudit = 2

// versionLossMarks is the first version in which a loss stays known after its acknowledgement. Its snapshots also
// have their version in the header.
const versionLossMarks = 3

// ErrUnsupportedVersion is wrapped by errors about intact data that need a newer program.
var ErrUnsupportedVersion = errors.New("run a newer release of Concordat")

// Version returns the cluster version. It starts at 1 and never decreases.
func (m *Machine) Version() uint32 { return m.version }

func checkVersion(version uint32) error {
	if version == 0 || version > MaxVersion {
		return fmt.Errorf("the cluster version is %d, but this program supports 1 to %d: %w", version, MaxVersion, ErrUnsupportedVersion)
	}
	return nil
}

// RaiseVersionCommand returns the command that raises the cluster version. It can contain a part of the state, so it
// must be the next command that m applies.
func (m *Machine) RaiseVersionCommand(version uint32) *fsmpb.Command {
	c := &fsmpb.RaiseVersion{Version: version}
	if m.reaches(versionEqualAudit, c) {
		c.Audit = m.exportAudit()
	}
	return &fsmpb.Command{Kind: &fsmpb.Command_RaiseVersion{RaiseVersion: c}}
}

// reaches reports whether c raises the cluster version from below the given one to at least that one.
func (m *Machine) reaches(version uint32, c *fsmpb.RaiseVersion) bool {
	return m.version < version && version <= c.GetVersion()
}

// applyRaiseVersion fails if this program could misread the entries that follow.
func (m *Machine) applyRaiseVersion(c *fsmpb.RaiseVersion) error {
	version := max(m.version, c.GetVersion())
	if err := checkVersion(version); err != nil {
		return err
	}
	if m.reaches(versionEqualAudit, c) {
		m.replaceAudit(c.GetAudit())
	}
	m.version = version
	return nil
}
