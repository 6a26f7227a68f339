package fsm

import (
	"bytes"
	"errors"
	"testing"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// A program stops at a version that it does not support, in the log or in a snapshot. The version never decreases.
func TestUnsupportedVersion(t *testing.T) {
	m := New()
	for i, version := range []uint32{MaxVersion, 0, MaxVersion + 1} {
		entry, err := EncodeBatch(1, []*fsmpb.Command{{Kind: &fsmpb.Command_RaiseVersion{RaiseVersion: &fsmpb.RaiseVersion{Version: version}}}})
		if err == nil {
			_, err = m.Apply(uint64(i+1), 1, entry)
		}
		if errors.Is(err, ErrUnsupportedVersion) != (version > MaxVersion) || m.Version() != MaxVersion {
			t.Errorf("RaiseVersion(%d): version %d, %v", version, m.Version(), err)
		}
	}
	m.version++
	var snapshot bytes.Buffer
	_, _ = m.Snapshot().WriteTo(&snapshot)
	if _, err := Restore(&snapshot); !errors.Is(err, ErrUnsupportedVersion) {
		t.Errorf("Restore: %v", err)
	}
}
