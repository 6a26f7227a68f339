package cluster

import (
	"io"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/cluster/internal/logstore"
)

type voteStore interface {
	raft.LogStore
	raft.StableStore
	io.Closer
}

// lossyVotes loses writes of votes, as a crash does.
type lossyVotes struct {
	*raftboltdb.BoltStore
	hook func(file, operation string, call func() error) error
}

func (s lossyVotes) Set(key, value []byte) error {
	return s.hook("", "write "+string(key), func() error { return s.BoltStore.Set(key, value) })
}

func (s lossyVotes) SetUint64(key []byte, value uint64) error {
	return s.hook("", "write "+string(key), func() error { return s.BoltStore.SetUint64(key, value) })
}

// TestTornVote crashes a voter after each write of a vote. After the restart, the previous candidate, whose log
// is too short, requests a vote in the new term. Raft grants it with the plain store, but not with logstore.
func TestTornVote(t *testing.T) {
	for _, tc := range []struct {
		name    string
		ours    bool
		granted [3]bool // indexed by the number of writes that reached the disk
	}{
		{"as Raft writes it", false, [3]bool{false, true, false}},
		{"as logstore writes it", true, [3]bool{}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			for writes, granted := range tc.granted {
				synctest.Test(t, func(t *testing.T) {
					path := filepath.Join(t.TempDir(), datadir.LogFile)
					crashes := false
					left := writes // left counts the writes that still reach the disk
					hook := func(_, operation string, call func() error) error {
						if crashes && strings.HasPrefix(operation, "write LastVote") {
							if left--; left < 0 {
								return nil
							}
						}
						return call()
					}
					vote := func(candidate raft.ServerAddress, term, entries uint64) bool {
						var store voteStore
						var err error
						if tc.ours {
							watchdog := &logstore.Watchdog{Deadline: time.Minute, Hook: hook, Fail: func(err error) { t.Error(err) }}
							store, err = logstore.Open(path, 0, watchdog, newMetrics(nil).sync)
						} else {
							var bolt *raftboltdb.BoltStore
							bolt, err = raftboltdb.NewBoltStore(path)
							store = lossyVotes{bolt, hook}
						}
						check(t, err)
						defer store.Close()
						return voteInTerm(t, store, candidate, term, entries)
					}
					if !vote("a", 5, 100) {
						t.Fatal("no vote for a in term 5")
					}
					crashes = true
					vote("b", 6, 100)
					if left >= 0 && writes < 2 {
						t.Fatal("no write of the vote was lost")
					}
					crashes = false
					if got := vote("a", 6, 1); got != granted {
						t.Errorf("%d writes reached the disk: a, with one entry, got the vote of term 6: %v, want %v", writes, got, granted)
					}
				})
			}
		})
	}
}

// voteInTerm starts node c, requests its vote for a candidate with the given log length, and stops it.
func voteInTerm(t *testing.T, store voteStore, candidate raft.ServerAddress, term, entries uint64) bool {
	t.Helper()
	cfg := DefaultConfig()
	cfg.NodeID = "c"
	cfg.Logger = hclog.NewNullLogger()
	_, trans := raft.NewInmemTransport("c")
	snaps := raft.NewInmemSnapshotStore()
	if last, err := store.LastIndex(); err != nil || last == 0 {
		servers := []raft.Server{{ID: "a", Address: "a"}, {ID: "b", Address: "b"}, {ID: "c", Address: "c"}}
		check(t, raft.BootstrapCluster(cfg.raftConfig(cfg.NodeID), store, store, snaps, trans, raft.Configuration{Servers: servers}))
		check(t, store.StoreLog(&raft.Log{Index: 2, Term: 1, Type: raft.LogNoop}))
	}
	voter, err := raft.NewRaft(cfg.raftConfig(cfg.NodeID), &raft.MockFSM{}, store, store, snaps, trans)
	check(t, err)
	_, client := raft.NewInmemTransport(candidate)
	client.Connect("c", trans)
	var resp raft.RequestVoteResponse
	err = client.RequestVote("c", "c", &raft.RequestVoteRequest{
		RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(candidate), Addr: []byte(candidate)},
		Term:      term, LastLogIndex: entries, LastLogTerm: 1,
	}, &resp)
	check(t, err)
	check(t, voter.Shutdown().Error())
	return resp.Granted
}
