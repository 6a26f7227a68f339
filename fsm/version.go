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
const MaxVersion = 1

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

// applyRaiseVersion fails if this program could misread the entries that follow.
func (m *Machine) applyRaiseVersion(c *fsmpb.RaiseVersion) error {
	version := max(m.version, c.GetVersion())
	if err := checkVersion(version); err != nil {
		return err
	}
	m.version = version
	return nil
}
