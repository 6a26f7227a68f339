package cluster

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/cluster/internal/logstore"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// damage rewrites a file of a stopped node, or removes it if change is nil.
func damage(t *testing.T, path string, change func([]byte) []byte) {
	t.Helper()
	if change == nil {
		check(t, os.Remove(path))
		return
	}
	b, err := os.ReadFile(path)
	check(t, err)
	changed := change(bytes.Clone(b))
	if bytes.Equal(b, changed) {
		t.Fatalf("%s was not changed", path)
	}
	check(t, os.WriteFile(path, changed, 0o600))
}

// flip flips one bit in every occurrence of text, because the store may also keep old pages.
func flip(text string) func([]byte) []byte {
	return func(b []byte) []byte {
		wrong := []byte(text)
		wrong[len(wrong)/2] ^= 1
		return bytes.ReplaceAll(b, []byte(text), wrong)
	}
}

// A node does not start if one of its files is missing or damaged.
func TestDamagedDirectory(t *testing.T) {
	const advice = "concordat cluster replace"
	cut := func(length int) func([]byte) []byte {
		return func(b []byte) []byte { return b[:min(length, len(b)/2)] }
	}
	for _, tc := range []struct {
		name, file string
		change     func([]byte) []byte // nil: the file is lost
		want       []string
	}{
		{"empty log", datadir.LogFile, cut(0), []string{"/" + datadir.LogFile, "is empty", advice}},
		{"log cut inside the header", datadir.LogFile, cut(100), []string{"/" + datadir.LogFile}},
		{"log cut to its headers", datadir.LogFile, cut(8192), []string{"/" + datadir.LogFile}},
		{"log cut to four pages", datadir.LogFile, cut(4 * 4096), []string{"/" + datadir.LogFile, "was truncated", advice}},
		{"half a log", datadir.LogFile, cut(1 << 30), []string{"/" + datadir.LogFile}},
		{"a flipped bit in a command", datadir.LogFile, flip("flip-this-one"), []string{"/" + datadir.LogFile, "log entry #", "CRC-32C"}},
		// Raft's encoding names an entry's fields, and the decoder skips unknown names.
		{"a flipped bit in a frame", datadir.LogFile, flip("Index"), []string{"/" + datadir.LogFile, "log entry 1", "it has index 0"}},
		{"no log", datadir.LogFile, nil, []string{"has lost the log and the votes", advice}},
		{"no identity", datadir.NodeFile, nil, []string{"has " + datadir.LogFile + " but no node.json", advice}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			withCluster(t, 1, func(t *testing.T, c *testCluster) {
				first := c.announce("flip-this-one").Index
				c.announceMany(40)
				node := c.nodes[0]
				c.kill(node)
				damage(t, filepath.Join(node.dir, tc.file), tc.change)
				for i := range tc.want {
					tc.want[i] = strings.Replace(tc.want[i], "#", fmt.Sprint(first), 1)
				}
				wantError(t, c.tryStart(node), tc.want...)
				mustNotRecover(t, node, tc.want...)
			})
		})
	}
}

// A damaged entry stops a running node before it applies anything further.
func TestEntryThatCannotBeApplied(t *testing.T) {
	withCluster(t, 1, func(t *testing.T, c *testCluster) {
		at := c.announce("fine").Index + 1
		node := c.nodes[0]
		entry, err := fsm.EncodeBatch(0, []*fsmpb.Command{announcement("damaged")})
		check(t, err)
		entry[len(entry)-1] ^= 1
		if _, _, err := node.replica.submit(limited(t), entry); err == nil || NotApplied(err) {
			t.Errorf("the damaged entry: %v", err)
		}
		err = receive(t, node.fatal)
		wantError(t, err, filepath.Join(node.dir, datadir.LogFile), "log entry "+fmt.Sprint(at), "CRC-32C")
		if index := node.replica.applied(); index >= at {
			t.Errorf("applied up to %d, beyond the damaged entry %d", index, at)
		}
		if _, err := node.replica.Propose(limited(t), announcement("x")); err == nil {
			t.Error("a failed replica applied a command")
		}
	})
}

func TestDamagedSnapshot(t *testing.T) {
	for _, tc := range []struct {
		name   string
		file   string
		change func([]byte) []byte
		want   string
	}{
		{"flipped bit", "state.bin", flip("address-of-in-snapshot"), "CRC mismatch"},
		{"truncated", "state.bin", func(b []byte) []byte { return b[:len(b)/2] }, "CRC mismatch"},
		{"truncated metadata", "meta.json", func([]byte) []byte { return []byte("{") }, "meta.json"},
		{"invalid metadata", "meta.json", func([]byte) []byte { return []byte(`{"Index": "x"}`) }, "meta.json"},
		{"missing metadata", "meta.json", nil, "meta.json"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			withCluster(t, 1, func(t *testing.T, c *testCluster) {
				node := c.nodes[0]
				// The node must not fall back to the older snapshot or to the log.
				c.announce("older")
				snapshot(t, node)
				c.announce("in-snapshot")
				snapshot(t, node)
				list, err := node.replica.snaps.List() // newest first
				check(t, err)
				c.kill(node)
				damage(t, filepath.Join(node.dir, datadir.SnapshotsDir, list[0].ID, tc.file), tc.change)
				wantError(t, c.tryStart(node), filepath.Join(node.dir, datadir.SnapshotsDir), tc.want)
				mustNotRecover(t, node, tc.want)
			})
		})
	}
}

// Raft's checksum of the snapshot matches, but the content is invalid.
func TestDamageInsideAValidSnapshotFile(t *testing.T) {
	withCluster(t, 1, func(t *testing.T, c *testCluster) {
		node := c.nodes[0]
		c.announce("x")
		snapshot(t, node)
		c.kill(node)
		store, err := raft.NewFileSnapshotStoreWithLogger(node.dir, 1, hclog.NewNullLogger())
		check(t, err)
		list, err := store.List()
		if err != nil || len(list) != 1 {
			t.Fatal(list, err)
		}
		_, trans := raft.NewInmemTransport("")
		sink, err := store.Create(1, list[0].Index+1, list[0].Term, list[0].Configuration, list[0].ConfigurationIndex, trans)
		check(t, err)
		_, err = sink.Write([]byte("CCDSNAP\x01 but then nonsense"))
		check(t, errors.Join(err, sink.Close()))
		wantError(t, c.tryStart(node), filepath.Join(node.dir, datadir.SnapshotsDir), "cannot be restored")
		mustNotRecover(t, node, datadir.SnapshotsDir)
	})
}

// A crash can leave a snapshot that is half written, or half removed.
func TestUnfinishedSnapshotsAreRemoved(t *testing.T) {
	withCluster(t, 1, func(t *testing.T, c *testCluster) {
		node := c.nodes[0]
		for range retainSnapshots {
			c.announce("x")
			snapshot(t, node)
		}
		c.kill(node)
		for _, name := range []string{"1-2-3.tmp", "1-2-3"} {
			left := filepath.Join(node.dir, datadir.SnapshotsDir, name)
			check(t, errors.Join(os.MkdirAll(left, 0o700), os.WriteFile(filepath.Join(left, "state.bin"), nil, 0o600)))
		}
		c.start(node)
		if left, err := os.ReadDir(filepath.Join(node.dir, datadir.SnapshotsDir)); err != nil || len(left) != retainSnapshots {
			t.Errorf("%v, %v", left, err)
		}
	})
}

// Raft names a snapshot by term, index and millisecond. A node may take or receive the same one twice at once.
func TestSameSnapshotTwiceAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		watchdog := &logstore.Watchdog{Deadline: time.Minute, Fail: func(err error) { t.Error(err) }}
		store, err := openSnapshots(t.TempDir(), watchdog, newMetrics(nil), hclog.NewNullLogger())
		check(t, err)
		var all sync.WaitGroup
		for range retainSnapshots {
			all.Go(func() {
				if sink, err := store.Create(raft.SnapshotVersionMax, 7, 1, raft.Configuration{}, 1, nil); err == nil {
					_ = sink.Close() // the watchdog reports errors
				}
			})
		}
		all.Wait()
		if list, err := store.List(); err != nil || len(list) != retainSnapshots {
			t.Errorf("%d snapshots, %v", len(list), err)
		}
	})
}

// A crash during the first start can leave a partial log, which the next start recreates.
func TestPartialLogIsRecreated(t *testing.T) {
	withNodes(t, 1, func(t *testing.T, c *testCluster) {
		node := c.nodes[0]
		dir, err := datadir.Open(node.dir, node.id)
		check(t, err)
		check(t, errors.Join(dir.Close(), os.WriteFile(dir.File(datadir.LogFile), make([]byte, 100), 0o600)))
		c.form(nil)
	})
}

func snapshot(t *testing.T, node *testNode) {
	t.Helper()
	check(t, node.replica.raft.Load().Snapshot().Error())
	if node.replica.Status().SnapshotIndex == 0 {
		t.Fatal("no snapshot")
	}
}

// P15. The state must not skip the entry that has failed.
func TestFailedReplicaAppliesNothing(t *testing.T) {
	withCluster(t, 1, func(t *testing.T, c *testCluster) {
		r := c.nodes[0].replica
		r.Kill(errors.New("an entry is damaged"))
		entry, err := fsm.EncodeBatch(0, []*fsmpb.Command{announcement("next")})
		check(t, err)
		if _, err := r.machine.apply(&raft.Log{Index: r.applied() + 2, Term: c.nodes[0].term(), Data: entry}); err == nil || announced(r)["next"] {
			t.Errorf("the next entry was applied: %v", err)
		}
	})
}

// The log of another cluster under this node's identity would be replicated to this cluster.
func TestLogOfAnotherCluster(t *testing.T) {
	withCluster(t, 1, func(t *testing.T, c *testCluster) {
		node := c.nodes[0]
		id := node.replica.Status().ClusterID
		c.kill(node)
		damage(t, filepath.Join(node.dir, datadir.NodeFile), flip(id))
		c.mustNotRun(node, "its files were mixed up")
	})
}

// mustNotRecover checks that the offline commands refuse the data of a node too.
func mustNotRecover(t *testing.T, node *testNode, parts ...string) {
	t.Helper()
	_, err := ReadState(node.dir)
	wantError(t, err, parts...)
}

// A node that has joined must not come back with an empty log either: it has acknowledged entries.
func TestJoinedNodeThatHasLostItsLog(t *testing.T) {
	withCluster(t, 1, func(t *testing.T, c *testCluster) {
		node := c.newNode("n2")
		c.join(node)
		c.converged()
		c.kill(node)
		damage(t, filepath.Join(node.dir, datadir.LogFile), nil)
		wantError(t, c.tryStart(node), "has lost the log and the votes")
	})
}

// fullSink is a snapshot on a disk without space.
type fullSink struct{ raft.SnapshotSink }

func (fullSink) Write([]byte) (int, error) { return 0, syscall.ENOSPC }

// If Persist reported success, Raft would keep the truncated snapshot and delete the log entries that it should replace.
func TestFailedWriteFailsTheSnapshot(t *testing.T) {
	unknown := func() (datadir.Space, error) { return datadir.Space{}, errors.ErrUnsupported }
	s := machineSnapshot{snapshot: fsm.New().Snapshot(), space: unknown}
	if err := s.Persist(fullSink{}); !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("got %v", err)
	}
}
