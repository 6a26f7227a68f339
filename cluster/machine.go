package cluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/fsm"
)

// machine adapts fsm.Machine to raft.FSM. It adds a lock for readers and treats undecodable input as fatal.
type machine struct {
	file string // path of the log, for errors
	dir  string // path of the snapshots, for errors
	fail *failure
	// onClusterID is called when an entry or a snapshot sets the cluster id.
	onClusterID func(clusterID string)
	// onConfiguration is called for each committed Raft configuration.
	onConfiguration func(index uint64, c raft.Configuration)
	// onPolicy is called when an entry or a snapshot replaces the policy. mayRevoke means that an entry may have
	// withdrawn a right.
	onPolicy func(p *fsm.Policy, mayRevoke bool)
	// space returns the disk space for snapshots.
	space func() (datadir.Space, error)
	log   hclog.Logger

	mu       sync.RWMutex // guards the fields below
	state    *fsm.Machine
	index    uint64        // of the last entry applied
	restores uint64        // number of snapshots restored by this process
	advanced chan struct{} // closed when index advances; nil if there are no waiters
}

var _ raft.ConfigurationStore = (*machine)(nil)

func newMachine(file, dir string, fail *failure, onClusterID func(string), onPolicy func(*fsm.Policy, bool), log hclog.Logger) *machine {
	return &machine{
		file: file, dir: dir, fail: fail, onClusterID: onClusterID, onPolicy: onPolicy, log: log, state: fsm.New(),
		space: func() (datadir.Space, error) { return datadir.DiskSpace(dir) },
	}
}

// Apply implements raft.FSM and returns a []fsm.Result. If the entry cannot be applied, Apply does not return,
// because no later entry may be applied.
func (m *machine) Apply(log *raft.Log) any {
	results, err := m.apply(log)
	if err != nil {
		err = fmt.Errorf("%s: log entry %d of term %d cannot be applied: %w", m.file, log.Index, log.Term, unreadable(err))
		m.fail.stop(err)
		return err
	}
	return results
}

// unreadable adds the advice to replace the node, unless its data are only too new for this program.
func unreadable(err error) error {
	if errors.Is(err, fsm.ErrUnsupportedVersion) {
		return err
	}
	return fmt.Errorf("%w; %w", err, datadir.ErrReplace)
}

func (m *machine) apply(log *raft.Log) ([]fsm.Result, error) {
	if err := m.fail.error(); err != nil {
		return nil, err
	}
	m.mu.Lock()
	before, oldPolicy := m.state.ClusterID(), m.state.Policy()
	results, err := m.state.Apply(log.Index, log.Term, log.Data)
	id, policy := m.state.ClusterID(), m.state.Policy()
	if err == nil {
		m.advance(log.Index)
	}
	m.mu.Unlock()
	if err != nil {
		return nil, err
	}
	if id != before {
		m.onClusterID(id)
	}
	if policy != oldPolicy {
		m.onPolicy(policy, oldPolicy.Version > 0) // the first change only sets the trust domain
	}
	return results, nil
}

// StoreConfiguration implements raft.ConfigurationStore.
func (m *machine) StoreConfiguration(index uint64, c raft.Configuration) { m.onConfiguration(index, c) }

// advance sets the applied index and wakes waiters. The caller holds mu.
func (m *machine) advance(index uint64) {
	m.index = index
	if m.advanced != nil {
		close(m.advanced)
		m.advanced = nil
	}
}

// Snapshot implements raft.FSM.
func (m *machine) Snapshot() (raft.FSMSnapshot, error) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return machineSnapshot{m.state.Snapshot(), m.space, m.log}, nil
}

// Restore implements raft.FSM. It replaces the state only after reading the whole snapshot.
func (m *machine) Restore(r io.ReadCloser) error {
	state, err := fsm.Restore(r)
	if err != nil {
		err = fmt.Errorf("%s: the newest snapshot cannot be restored: %w", m.dir, unreadable(err))
		m.fail.stop(err)
		return err
	}
	m.mu.Lock()
	m.state = state
	m.restores++
	m.advance(state.Index())
	m.mu.Unlock()
	if id := state.ClusterID(); id != "" {
		m.onClusterID(id)
	}
	m.onPolicy(state.Policy(), false)
	return nil
}

func (m *machine) view(f func(*fsm.Machine)) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	f(m.state)
}

func (m *machine) applied() (index, restores uint64) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.index, m.restores
}

// wait implements Replica.WaitApplied.
func (m *machine) wait(ctx context.Context, index uint64) error {
	for {
		m.mu.Lock()
		done := m.index >= index
		if !done && m.advanced == nil {
			m.advanced = make(chan struct{})
		}
		advanced := m.advanced
		m.mu.Unlock()
		if done {
			return nil
		}
		select {
		case <-advanced:
		case <-ctx.Done():
			return fmt.Errorf("wait for entry %d to be applied: %w", index, ctx.Err())
		case <-m.fail.dead:
			return fmt.Errorf("wait for entry %d to be applied: %w", index, m.fail.error())
		}
	}
}

// machineSnapshot adapts fsm.Snapshot to raft.FSMSnapshot.
type machineSnapshot struct {
	snapshot *fsm.Snapshot
	space    func() (datadir.Space, error)
	log      hclog.Logger
}

// Persist implements raft.FSMSnapshot.
func (s machineSnapshot) Persist(sink raft.SnapshotSink) error {
	if err := s.checkFreeSpace(); err != nil {
		s.log.Error("skipping the snapshot, so the log keeps growing: free some disk space", "error", err)
		return err
	}
	if _, err := s.snapshot.WriteTo(sink); err != nil {
		return fmt.Errorf("write the snapshot: %w", err) // Raft cancels the sink
	}
	return nil // Raft closes the sink
}

const (
	// If more than 1/ampleShare of the disk is free, any snapshot is assumed to fit.
	ampleShare = 4
	// 1/logShare of the disk is reserved for the log, because a failed log write is fatal (P15).
	logShare = 50
)

// checkFreeSpace rejects a snapshot that would fill the disk. Raft retries later.
func (s machineSnapshot) checkFreeSpace() error {
	disk, err := s.space()
	if err != nil || disk.Free > disk.Total/ampleShare {
		return nil // free space is unknown or ample
	}
	size, err := s.snapshot.WriteTo(io.Discard)
	if err != nil {
		return fmt.Errorf("measure the snapshot: %w", err)
	}
	if need := uint64(size) + disk.Total/logShare; disk.Free < need {
		return fmt.Errorf("the snapshot at index %d needs %d bytes; %d are free, of which %d are reserved for the log", s.snapshot.Index(), size, disk.Free, disk.Total/logShare)
	}
	return nil
}

// Release implements raft.FSMSnapshot.
func (machineSnapshot) Release() {}
