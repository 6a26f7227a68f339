package datadir

import (
	"path/filepath"
	"testing"

	"github.com/concordat-tx/concordat/test/support/syncs"
)

func mustOpen(t *testing.T, path string) *Dir {
	t.Helper()
	d, err := Open(path, "n1")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = d.Close() })
	return d
}

// Without the first sync, a power failure could leave an empty file. Without the second, it could bring the old one back.
func TestReplaceFileSyncs(t *testing.T) {
	syncs.Want(t, func(dir string) func() error {
		return func() error { return ReplaceFile(filepath.Join(dir, "backup"), []byte("content")) }
	}, "backup.tmp", ".: backup")
}

func TestNewIdentityIsSynced(t *testing.T) {
	syncs.Want(t, func(dir string) func() error {
		return func() error {
			d, err := Open(dir, "n1")
			if err != nil {
				return err
			}
			return d.Close()
		}
	}, "node.json.tmp", ".: LOCK node.json")
}

// A change that is not durable must not be visible either, or a handshake could report it.
func TestChangesAreSynced(t *testing.T) {
	for name, tc := range map[string]struct {
		change func(*Dir) error
		file   string
	}{
		"cluster":   {func(d *Dir) error { return d.SetClusterID("c") }, NodeFile},
		"bootstrap": {(*Dir).SetBootstrapped, NodeFile},
		"start":     {(*Dir).AddStart, NodeFile},
		"peer":      {func(d *Dir) error { return d.UpdatePeer("n2", func(Peer) Peer { return Peer{Incarnation: "i"} }) }, PeersFile},
	} {
		t.Run(name, func(t *testing.T) {
			syncs.Want(t, func(dir string) func() error {
				d := mustOpen(t, dir)
				return func() error {
					err := tc.change(d)
					id := d.Identity()
					isVisible := id.ClusterID != "" || id.Bootstrapped || id.Starts.Count > 1 || d.Peer("n2") != Peer{}
					if isVisible != (err == nil) {
						t.Errorf("the change is visible: %t; its error: %v", isVisible, err)
					}
					return err
				}
			}, tc.file+".tmp", ".: *"+tc.file)
		})
	}
}

// Each move is durable, at its target and then at its source, before the next one begins.
func TestResetSyncs(t *testing.T) {
	syncs.Want(t, func(dir string) func() error {
		_ = mustOpen(t, dir).Close()
		return func() error {
			return Reset(dir, func(string) (Identity, error) { return Identity{ID: "n1"}, nil })
		}
	},
		"reset.tmp/node.json.tmp", "reset.tmp: node.json previous",
		".: LOCK node.json reset.out", ".: LOCK node.json reset.out",
		"reset.out/previous: node.json", ".: LOCK reset.out",
		".: LOCK reset.in", ".: LOCK reset.in",
		".: LOCK node.json reset.in", "reset.in: previous",
		".: LOCK node.json previous-* reset.in", "reset.in:",
	)
}
