package cluster

import (
	"cmp"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/cluster/internal/logstore"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/test/support/syncs"
)

// Raft deletes the entries that a snapshot replaces, so the snapshot must be durable by then.
func TestSnapshotIsSynced(t *testing.T) {
	const state, meta = "snapshots/*.tmp/state.bin", "snapshots/*.tmp/meta.json"
	syncs.Want(t, func(dir string) func() error {
		store, err := openSnapshots(dir, &logstore.Watchdog{Deadline: time.Hour, Fail: func(error) {}}, newMetrics(nil), hclog.NewNullLogger())
		check(t, err)
		sink, err := store.Create(raft.SnapshotVersionMax, 1, 1, raft.Configuration{}, 1, nil)
		check(t, err)

		return func() error {
			_, large := sink.Write(make([]byte, snapshotSyncBytes))
			_, small := sink.Write([]byte{0})
			return cmp.Or(large, small, sink.Close())
		}
	}, state, state, meta, "snapshots: 1-1-*[0-9]")
}

// A restore or a recovery replaces the node's data with these files.
func TestRecoveredStateIsSynced(t *testing.T) {
	const meta = "snapshots/*.tmp/meta.json"
	const ofTheLog = 7 // bbolt creates and extends the file, and commits the buckets and the term; Open syncs once
	syncs.Want(t, func(dir string) func() error {
		return func() error { return writeState(dir, Member{Peer: Peer{ID: "n1"}, Voter: true}, fsm.New()) }
	}, append([]string{meta, "snapshots/*.tmp/state.bin", meta, "snapshots: 0-0-*[0-9]"}, slices.Repeat([]string{"raft.db"}, ofTheLog)...)...)
}
