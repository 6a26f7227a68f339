package cluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/fsm"
)

// machine adapts fsm.Machine to raft.FSM. It adds a lock for readers and treats undecodable input as fatal.
type machine struct {
	replica  *Replica
	space    func() (datadir.Space, error) // for snapshots
	restores atomic.Uint64                 // number of snapshots restored by this process

	mu        sync.RWMutex // guards the fields below
	state     *fsm.Machine
	advanced  chan struct{} // closed when the state changes; nil if there are no waiters
	committed configuration // the newest that this process knows to be committed
	commits   uint64        // see Replica.Decisions
	aborts    map[fsm.ReasonCode]uint64
}

var _ raft.ConfigurationStore = (*machine)(nil)

// Apply implements raft.FSM and returns a []fsm.Result. If the entry cannot be applied, Apply does not return,
// because no later entry may be applied.
func (m *machine) Apply(log *raft.Log) any {
	m.replica.health.commits.End() // applying takes as long on any other node, so it is no reason to give way
	results, err := m.apply(log)
	if err != nil {
		err = fmt.Errorf("%s: log entry %d of term %d cannot be applied: %w", m.replica.dir.File(datadir.LogFile), log.Index, log.Term, unreadable(err))
		m.replica.fail.stop(err)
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
	if err := m.replica.fail.error(); err != nil {
		return nil, err
	}
	m.mu.Lock()
	before := m.state.ClusterID()
	oldPolicy := m.state.Policy()
	results, err := m.state.Apply(log.Index, log.Term, log.Data)
	id := m.state.ClusterID()
	policy := m.state.Policy()
	if log.Index > m.replica.openedAt {
		m.countDecisions(log.Index, results)
	}
	m.wake()
	m.mu.Unlock()
	if err != nil {
		return nil, err
	}
	if id != before || policy != oldPolicy {
		m.publish(id, policy)
	}
	if policy != oldPolicy && oldPolicy.Version > 0 { // the first change only sets the trust domain
		trySend(m.replica.revocations, struct{}{})
	}
	return results, nil
}

// countDecisions counts the transactions that the entry at index has decided. The caller holds mu.
func (m *machine) countDecisions(index uint64, results []fsm.Result) {
	for _, r := range results {
		switch t := r.Txn; {
		case t == nil || r.Rejection != nil || t.DecideIndex != index || t.Refused:
		case t.State.Commit():
			m.commits++
		case t.Reason != nil:
			m.aborts[t.Reason.Code]++
		}
	}
}

// Decisions counts the decisions that this process has applied, except those that were already in its log at startup.
func (r *Replica) Decisions() (commits uint64, aborts map[fsm.ReasonCode]uint64) {
	r.machine.mu.RLock()
	defer r.machine.mu.RUnlock()
	return r.machine.commits, maps.Clone(r.machine.aborts)
}

// StoreConfiguration implements raft.ConfigurationStore. It also gets the configuration of each snapshot.
func (m *machine) StoreConfiguration(index uint64, c raft.Configuration) {
	// From now on, an empty log on a node that joined means that the log was lost.
	if err := m.replica.dir.SetBootstrapped(); err != nil {
		m.replica.fail.stop(err)
	}
	m.mu.Lock()
	if index > m.committed.index {
		m.committed = configuration{index, membersOf(c)}
	}
	m.mu.Unlock()
	if m.replica.raft.Load() != nil {
		m.replica.trans.CloseUnauthorized()
	}
}

// publish stores the cluster id in node.json, and passes the policy to Config.OnPolicy.
func (m *machine) publish(clusterID string, policy *fsm.Policy) {
	if clusterID != "" {
		if err := m.replica.dir.SetClusterID(clusterID); err != nil {
			m.replica.fail.stop(err)
		}
	}
	if m.replica.cfg.OnPolicy != nil {
		m.replica.cfg.OnPolicy(policy)
	}
}

// Snapshot implements raft.FSM.
func (m *machine) Snapshot() (raft.FSMSnapshot, error) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return machineSnapshot{m.state.Snapshot(), m.space, m.replica.cfg.Logger}, nil
}

// Restore implements raft.FSM. It replaces the state only after reading the whole snapshot.
func (m *machine) Restore(r io.ReadCloser) error {
	state, err := fsm.Restore(r)
	if err != nil {
		err = fmt.Errorf("%s: the newest snapshot cannot be restored: %w", m.replica.snaps.dir, unreadable(err))
		m.replica.fail.stop(err)
		return err
	}
	m.mu.Lock()
	m.state = state
	m.restores.Add(1)
	m.wake()
	m.mu.Unlock()
	m.publish(state.ClusterID(), state.Policy())
	return nil
}

// View calls f with the state machine under a read lock. f must not block, retain m or call the Replica. Records
// obtained from m are immutable and may be retained.
func (r *Replica) View(f func(m *fsm.Machine)) {
	r.machine.mu.RLock()
	defer r.machine.mu.RUnlock()
	f(r.machine.state)
}

// applied returns the index of the last entry applied.
func (r *Replica) applied() (index uint64) {
	r.View(func(m *fsm.Machine) { index = m.Index() })
	return index
}

// WaitApplied waits until this node has applied the entry at index, ctx is done or the replica fails.
func (r *Replica) WaitApplied(ctx context.Context, index uint64) error {
	for m := r.machine; ; {
		m.mu.Lock()
		done := m.state.Index() >= index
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
		case <-r.fail.dead.Done():
			return fmt.Errorf("wait for entry %d to be applied: %w", index, r.fail.error())
		}
	}
}

// wake wakes the callers of WaitApplied. The caller holds mu.
func (m *machine) wake() {
	if m.advanced != nil {
		close(m.advanced)
		m.advanced = nil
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
