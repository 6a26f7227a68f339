package cluster

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// damage rewrites a file of a stopped node.
func damage(t *testing.T, path string, change func([]byte) []byte) {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	changed := change(bytes.Clone(b))
	if bytes.Equal(b, changed) {
		t.Fatalf("%s was not changed", path)
	}
	if err := os.WriteFile(path, changed, 0o600); err != nil {
		t.Fatal(err)
	}
}

// flip changes one bit in every copy of text that the file holds: the store
// may keep old pages.
func flip(text string) func([]byte) []byte {
	return func(b []byte) []byte {
		wrong := []byte(text)
		wrong[len(wrong)/2] ^= 1
		return bytes.ReplaceAll(b, []byte(text), wrong)
	}
}

// TestDamagedDirectory: a node does not start without all of its files, as they were written.
func TestDamagedDirectory(t *testing.T) {
	const advice = "delete everything in this node's data directory"
	cut := func(length int) func([]byte) []byte {
		return func(b []byte) []byte { return b[:min(length, len(b)/2)] }
	}
	for _, tc := range []struct {
		name, file string
		change     func([]byte) []byte // nil: the file is lost
		want       []string
	}{
		{"empty log", datadir.LogFile, cut(0), []string{"/" + datadir.LogFile}},
		{"log cut inside the header", datadir.LogFile, cut(100), []string{"/" + datadir.LogFile}},
		{"log cut to its headers", datadir.LogFile, cut(8192), []string{"/" + datadir.LogFile}},
		{"log cut to four pages", datadir.LogFile, cut(4 * 4096), []string{"/" + datadir.LogFile}},
		{"half a log", datadir.LogFile, cut(1 << 30), []string{"/" + datadir.LogFile}},
		{"a flipped bit in a command", datadir.LogFile, flip("flip-this-one"), []string{"/" + datadir.LogFile, "log entry #", "CRC-32C"}},
		// Raft's frame of an entry names its fields, and skips those it does not know.
		{"a flipped bit in a frame", datadir.LogFile, flip("Index"), []string{"/" + datadir.LogFile, "log entry 1", "it says that it is entry 0"}},
		{"no log", datadir.LogFile, nil, []string{"has lost the log and the votes", advice}},
		{"no identity", datadir.NodeFile, nil, []string{"has " + datadir.LogFile + " but no node.json", advice}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			c := startedCluster(t, 1)
			first := c.announce("flip-this-one").Index
			for range 40 {
				c.announce("x")
			}
			node := c.nodes[0]
			c.kill(node)
			path := filepath.Join(node.dir, tc.file)
			if tc.change != nil {
				damage(t, path, tc.change)
			} else if err := os.Remove(path); err != nil {
				t.Fatal(err)
			}
			for i := range tc.want {
				tc.want[i] = strings.Replace(tc.want[i], "#", itoa(first), 1)
			}
			wantError(t, c.tryStart(node), tc.want...)
		})
	}
}

// TestEntryThatCannotBeApplied: an entry that is damaged while the node runs
// stops it, and it goes no further.
func TestEntryThatCannotBeApplied(t *testing.T) {
	c := startedCluster(t, 1)
	at := c.announce("fine").Index + 1
	node := c.nodes[0]
	entry, err := fsm.EncodeBatch(0, []*fsmpb.Command{announcement("damaged")})
	if err != nil {
		t.Fatal(err)
	}
	entry[len(entry)-1] ^= 1
	if _, err := node.replica.submit(t.Context(), entry); ProposalStatusOf(err) != Unknown {
		t.Errorf("the damaged entry: %v", err)
	}
	err = <-node.fatal
	wantError(t, err, filepath.Join(node.dir, datadir.LogFile), "log entry "+itoa(at), "CRC-32C")
	if index, _ := node.replica.machine.applied(); index >= at {
		t.Errorf("applied up to %d, beyond the damaged entry %d", index, at)
	}
	if _, err := node.replica.Propose(t.Context(), announcement("x")); ProposalStatusOf(err) == Applied {
		t.Error("a dead replica still applies")
	}
}

func TestDamagedSnapshot(t *testing.T) {
	for _, tc := range []struct {
		name   string
		file   string
		change func([]byte) []byte
		want   string
	}{
		{"flipped bit", "state.bin", flip("address-of-in-snapshot"), "CRC mismatch"},
		{"cut short", "state.bin", func(b []byte) []byte { return b[:len(b)/2] }, "CRC mismatch"},
		{"description cut short", "meta.json", func([]byte) []byte { return []byte("{") }, "meta.json"},
		{"description that Raft cannot read", "meta.json", func([]byte) []byte { return []byte(`{"Index": "x"}`) }, "meta.json"},
		{"lost its description", "meta.json", nil, "meta.json"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			c := startedCluster(t, 1)
			node := c.nodes[0]
			// An older snapshot and the whole log are there to fall back to, and must not be used.
			c.announce("older")
			snapshot(t, node)
			c.announce("in-snapshot")
			snapshot(t, node)
			c.kill(node)
			file := filepath.Join(newestSnapshotDir(t, node), tc.file)
			if tc.change != nil {
				damage(t, file, tc.change)
			} else if err := os.Remove(file); err != nil {
				t.Fatal(err)
			}
			wantError(t, c.tryStart(node), filepath.Join(node.dir, datadir.SnapshotsDir), tc.want)
		})
	}
}

// TestDamageInsideAValidSnapshotFile: Raft's checksum is right, our content is not.
func TestDamageInsideAValidSnapshotFile(t *testing.T) {
	c := startedCluster(t, 1)
	node := c.nodes[0]
	c.announce("x")
	snapshot(t, node)
	c.kill(node)
	store, err := raft.NewFileSnapshotStoreWithLogger(node.dir, 1, hclog.NewNullLogger())
	if err != nil {
		t.Fatal(err)
	}
	list, err := store.List()
	if err != nil || len(list) != 1 {
		t.Fatal(list, err)
	}
	_, trans := raft.NewInmemTransport("")
	sink, err := store.Create(1, list[0].Index+1, list[0].Term, list[0].Configuration, list[0].ConfigurationIndex, trans)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := sink.Write([]byte("CCDSNAP\x01 but then nonsense")); err != nil {
		t.Fatal(err)
	}
	if err := sink.Close(); err != nil {
		t.Fatal(err)
	}
	wantError(t, c.tryStart(node), filepath.Join(node.dir, datadir.SnapshotsDir), "cannot be restored")
}

// A crash can leave a snapshot that is half written, or half removed.
func TestUnfinishedSnapshotsAreRemoved(t *testing.T) {
	c := startedCluster(t, 1)
	node := c.nodes[0]
	for i := range retainSnapshots {
		c.announce(fmt.Sprintf("node-%d", i))
		snapshot(t, node)
	}
	c.kill(node)
	for _, name := range []string{"1-2-3.tmp", "1-2-3"} {
		left := filepath.Join(node.dir, datadir.SnapshotsDir, name)
		if err := errors.Join(os.MkdirAll(left, 0o700), os.WriteFile(filepath.Join(left, "state.bin"), nil, 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	c.start(node)
	if left, err := os.ReadDir(filepath.Join(node.dir, datadir.SnapshotsDir)); err != nil || len(left) != retainSnapshots {
		t.Errorf("%v, %v", left, err)
	}
}

// A process that dies at its very first start may leave its log in any condition. It is made anew.
func TestUnfinishedLogIsMadeAnew(t *testing.T) {
	c := newTestCluster(t, 1)
	node := c.nodes[0]
	dir, err := datadir.Open(node.dir, node.id)
	if err == nil {
		err = errors.Join(dir.Close(), os.WriteFile(dir.File(datadir.LogFile), make([]byte, 100), 0o600))
	}
	if err != nil {
		t.Fatal(err)
	}
	c.start(node)
	c.announce("it works")
}

func snapshot(t *testing.T, node *testNode) {
	t.Helper()
	if err := node.replica.raft.Load().Snapshot().Error(); err != nil {
		t.Fatal(err)
	}
}

func newestSnapshotDir(t *testing.T, node *testNode) string {
	t.Helper()
	dir := filepath.Join(node.dir, datadir.SnapshotsDir)
	entries, err := os.ReadDir(dir)
	if err != nil || len(entries) == 0 {
		t.Fatal("no snapshots", err)
	}
	newest, when := "", time.Time{}
	for _, e := range entries {
		info, err := e.Info()
		if err != nil {
			t.Fatal(err)
		}
		if info.ModTime().After(when) {
			newest, when = e.Name(), info.ModTime()
		}
	}
	return filepath.Join(dir, newest)
}
