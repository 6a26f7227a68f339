package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/cluster/internal/logstore"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// offlineDeadline replaces diskDeadline while the node is stopped.
const offlineDeadline = time.Hour

// ErrNoState means that a data directory belongs to a node that has never received the state of a cluster.
var ErrNoState = errors.New("no data of a cluster")

// StoredState is the content of a stopped node's data directory.
type StoredState struct {
	NodeID  string
	Members []Member
	// LastTerm and LastIndex identify the last entry. The greater pair belongs to the newer log.
	LastTerm, LastIndex uint64
	// LastTime is the leader's wall clock at the last entry. It is zero if a snapshot has replaced that entry.
	LastTime time.Time
	// Uncertain lists the transactions whose decision is in the log but may not have been committed. Another
	// leader may have decided otherwise, so Machine lacks these decisions.
	Uncertain []string
	Machine   *fsm.Machine
}

// ReadState replays the snapshot and the log of a stopped node. It fails if the node runs or its data is damaged.
func ReadState(dataDir string) (s *StoredState, err error) {
	r, err := newReplica(Config{DataDir: dataDir, Logger: hclog.NewNullLogger()})
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, r.Close(context.Background())) }()
	if err := r.openFiles(offlineDeadline); err != nil {
		return nil, err
	}
	s = &StoredState{NodeID: r.dir.Identity().ID, Machine: fsm.New()}
	if err := s.readSnapshot(r.snaps); err != nil {
		return nil, fmt.Errorf("%s: %w", r.snaps.dir, err)
	}
	if err := s.readLog(r.store, r.openedAt); err != nil {
		return nil, fmt.Errorf("%s: %w", r.dir.File(datadir.LogFile), err)
	}
	if s.Machine.ClusterID() == "" {
		return nil, fmt.Errorf("%s has %w: use the directory of another node, or a backup", dataDir, ErrNoState)
	}
	return s, nil
}

func (s *StoredState) readSnapshot(snaps *snapshotStore) error {
	if snaps.atStart.ID == "" {
		return nil
	}
	meta, file, err := snaps.Open(snaps.atStart.ID)
	if err != nil {
		return err
	}
	s.LastTerm = meta.Term
	s.LastIndex = meta.Index
	s.Members = membersOf(meta.Configuration)
	s.Machine, err = fsm.Restore(file)
	return errors.Join(err, file.Close())
}

// readLog applies the entries after the snapshot. Raft does not store its commit index. However, a proposer has at most
// one entry in flight, so each of its entries proves that the earlier decisions were committed. Only its last entry
// lacks that proof.
func (s *StoredState) readLog(logs raft.LogStore, last uint64) error {
	var held []raft.Log // from the entry with the Uncertain decisions on
	for index := s.LastIndex + 1; index <= last; index++ {
		var entry raft.Log
		if err := logs.GetLog(index, &entry); err != nil {
			return fmt.Errorf("entry %d: %w", index, err)
		}
		s.LastTerm = entry.Term
		s.LastIndex = index
		s.LastTime = entry.AppendedAt
		if entry.Type == raft.LogConfiguration {
			s.Members = membersOf(raft.DecodeConfiguration(entry.Data))
		}
		if entry.Type != raft.LogCommand {
			continue
		}
		decided, proposed, err := fsm.Decisions(entry.Data, entry.Term)
		if err == nil && proposed {
			err = s.apply(held)
			held = nil
			s.Uncertain = decided
		}
		if err != nil {
			return fmt.Errorf("up to entry %d: %w", index, err)
		}
		held = append(held, entry)
	}
	if len(s.Uncertain) > 0 {
		return nil
	}
	return s.apply(held)
}

func (s *StoredState) apply(entries []raft.Log) error {
	for _, entry := range entries {
		if _, err := s.Machine.Apply(entry.Index, entry.Term, entry.Data); err != nil {
			return err
		}
	}
	return nil
}

// startedBy is the user who started this process. If that is root, a command goes on as the owner of the data directory.
var startedBy = os.Getuid()

// AuditOffline records a restore or recovery in the state that StartGeneration writes next. An offline command has no
// credentials, so the user who started it is recorded as the caller.
func AuditOffline(state *fsm.Machine, nodeID, method, reason string) {
	state.AddAudit(time.Now().UnixMilli(), &fsmpb.Audit{
		Id: datadir.RandomID(), Recorder: "node/" + nodeID, Caller: fmt.Sprintf("uid/%d", startedBy), Method: method,
		Request: fmt.Sprintf(`{"generation":%d,"index":"%d"}`, state.Generation(), state.Index()), Reason: reason, Result: "OK",
	})
}

// StartGeneration atomically replaces the content of a data directory with state, which it advances to a new
// generation (P14); 0 means the next one. The node becomes the only member. It refuses all former members, and
// other nodes must join it. See datadir.Reset for what happens to existing data.
func StartGeneration(dataDir, nodeID string, state *fsm.Machine, generation uint32) error {
	if err := CheckFirstNode(state, nodeID); err != nil {
		return err
	}
	generation = cmp.Or(generation, state.Generation()+1)
	if generation <= state.Generation() {
		return &fsm.FieldError{Field: "generation", Limit: fmt.Sprintf("more than %d", state.Generation()), Got: fmt.Sprint(generation)}
	}
	// The index must exceed those of the lost log, which clients and member ids still hold. No log grows by 64
	// entries per millisecond. The constant covers a clock that is behind.
	index := max(state.Index()+1<<32, uint64(max(0, time.Now().UnixMilli()))*64)
	state.StartGeneration(generation, index)
	self := Member{Peer: Peer{ID: nodeID}, Joined: index - 1, Voter: true} // it logs its address when it leads
	return datadir.Reset(dataDir, func(staging string) (datadir.Identity, error) {
		return datadir.Identity{ID: nodeID, Joined: self.Joined, ClusterID: state.ClusterID(), Timeline: datadir.RandomID(), Bootstrapped: true}, writeState(staging, self, state)
	})
}

// CheckFirstNode returns an error unless a new generation of state may begin with the node.
func CheckFirstNode(state *fsm.Machine, nodeID string) error {
	if err := fsm.CheckNodeID("id", nodeID); err != nil {
		return err
	}
	if state.Policy().IsRevoked(fsm.NodePrefix + nodeID) {
		return fmt.Errorf("node/%s is revoked in this cluster, so no node or participant would accept it: "+
			"use a node that is not, or a new id with a certificate from 'concordat cert issue node ID'", nodeID)
	}
	return nil
}

// writeState writes a snapshot of state, and an empty log with its term.
func writeState(dir string, self Member, state *fsm.Machine) error {
	snaps, err := openPrivateSnapshots(dir, hclog.NewNullLogger())
	if err != nil {
		return err
	}
	_, term := state.Leader()
	_, encoder := raft.NewInmemTransport("") // for a deprecated field of the metadata
	members := raft.Configuration{Servers: []raft.Server{self.server()}}
	sink, err := snaps.Create(raft.SnapshotVersionMax, state.Index(), term, members, state.Index(), encoder)
	if err != nil {
		return err
	}
	_, err = state.Snapshot().WriteTo(sink)
	if err = errors.Join(err, sink.Close()); err != nil {
		return fmt.Errorf("write the snapshot: %w", err)
	}
	store, err := logstore.Open(filepath.Join(dir, datadir.LogFile), state.Index(), &logstore.Watchdog{Deadline: offlineDeadline, Fail: func(error) {}}, nil)
	if err != nil {
		return err
	}
	return errors.Join(store.SetUint64([]byte("CurrentTerm"), term), store.Close())
}
