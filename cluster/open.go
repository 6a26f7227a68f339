package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/cluster/internal/logstore"
	"github.com/concordat-tx/concordat/cluster/internal/transport"
	"github.com/concordat-tx/concordat/fsm"
)

// closeGrace limits the cleanup after a failed Open.
const closeGrace = 5 * time.Second

// Open starts a replica. It fails if the data directory is in use, is damaged, belongs to another node, or is
// known to the peers under another incarnation. The node takes part in elections immediately, but accepts
// proposals only while RunLeadership runs. A node with an empty data directory waits: see Bootstrap and MustJoin.
func Open(cfg Config) (_ *Replica, err error) {
	defer func() {
		if err != nil {
			_ = cfg.Listener.Close() // may be closed already
		}
	}()
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg.Logger.Info("configuration", "node", cfg.NodeID, "data_dir", cfg.DataDir, "peers", peerList(cfg.Peers),
		"heartbeat", cfg.Heartbeat, "election", cfg.Election, "snapshot_threshold", cfg.SnapshotThreshold,
		"snapshot_interval", cfg.SnapshotInterval, "trailing_logs", cfg.TrailingLogs, "disk_deadline", diskDeadline)
	r, err := newReplica(cfg)
	if err != nil {
		return nil, err
	}
	if err := r.open(); err != nil {
		ctx, cancel := context.WithTimeout(context.Background(), closeGrace)
		defer cancel()
		return nil, errors.Join(err, r.Close(ctx))
	}
	return r, nil
}

// newReplica returns a replica that has only locked its data directory.
func newReplica(cfg Config) (*Replica, error) {
	dir, err := datadir.Open(cfg.DataDir, cfg.NodeID)
	if err != nil {
		return nil, err
	}
	r := &Replica{
		cfg: cfg, dir: dir, self: dir.Identity().MemberID(), timeline: dir.Identity().Timeline,
		fail: newFailure(cfg.Logger, cfg.Fatal), metrics: newMetrics(cfg.Metrics),
		changing: make(chan struct{}, 1), verifying: make(chan struct{}, 1), revocations: make(chan struct{}, 1),
		lost: make(chan string, lostPeerQueue), stopped: make(chan struct{}), leaderChanged: make(chan struct{}, 1),
		health: newHealth(cfg.Heartbeat), gaveWay: make(chan struct{}, 1), vacated: make(chan lostLeader, 1),
		wait: waitState{asking: make(chan struct{}, 1), called: make(chan struct{}, 1)}, beganLeading: make(chan struct{}, 1),
	}
	r.alive, r.beginClose = context.WithCancel(r.fail.dead)
	r.proposer = newProposer(cfg.Wall, r.submitBatch)
	return r, nil
}

func (r *Replica) open() error {
	openFiles := func() error { return r.openFiles(diskDeadline) }
	for _, step := range []func() error{openFiles, r.dir.AddStart, r.openNetwork, r.startRaft, r.lookForCluster, r.fail.serve} {
		// A failure reported by another goroutine also aborts startup.
		if err := cmp.Or(step(), r.fail.error()); err != nil {
			return err
		}
	}

	// Config.Fatal may need a moment to write the error. The node must not vote or acknowledge entries meanwhile (P15).
	context.AfterFunc(r.fail.dead, func() { _ = r.trans.Close() })

	r.tasks.Go(func() {
		if r.awaitCluster() {
			r.probeLoop()
		}
	})
	r.tasks.Go(r.maintainMembers)
	r.tasks.Go(r.negotiateVersion)
	r.tasks.Go(func() { consume(r.alive, r.lost, func(id string) { r.replaceLeader(id) }) })
	r.tasks.Go(func() { consume(r.alive, r.vacated, r.succeed) })
	r.tasks.Go(r.watchHeartbeats)
	r.tasks.Go(r.takeFirstSnapshot)
	r.tasks.Go(r.snapshotRevocations)
	return nil
}

func (r *Replica) openFiles(deadline time.Duration) error {
	watchdog := &logstore.Watchdog{Deadline: deadline, Hook: r.cfg.Disk, Fail: r.fail.stop}
	path := r.dir.File(datadir.LogFile)
	if r.dir.Identity().Waits() {
		// A crash during the first start or the bootstrap may have left a partial file. It holds no vote for another node.
		if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("remove the incomplete log: %w", err)
		}
	}
	var err error
	if r.snaps, err = openSnapshots(r.cfg.DataDir, watchdog, r.metrics, r.cfg.Logger.Named("snapshot")); err != nil {
		return err
	}
	if r.store, err = logstore.Open(path, r.snaps.atStart.Index, watchdog, r.metrics.sync); err != nil {
		return err
	}
	r.store.Background = r.mayWriteInBackground
	r.store.Writes = r.health.writes
	last, err := r.store.LastIndex()
	if err != nil {
		return fmt.Errorf("last index: %w", err)
	}
	if r.openedAt = max(last, r.snaps.atStart.Index); r.openedAt == 0 && r.dir.Identity().Bootstrapped {
		// Raft would start with only the stored term and vote.
		return fmt.Errorf("%s has lost the log and the votes of node %q; %w", r.cfg.DataDir, r.dir.Identity().ID, datadir.ErrReplace)
	}
	if r.logs, err = raft.NewLogCache(logCacheEntries, r.store); err != nil {
		return fmt.Errorf("log cache: %w", err)
	}
	space := func() (datadir.Space, error) { return datadir.DiskSpace(r.snaps.dir) }
	r.machine = &machine{replica: r, state: fsm.New(), space: space, aborts: map[fsm.ReasonCode]uint64{}}
	r.snaps.onConfiguration = r.machine.StoreConfiguration
	return nil
}

// mayWriteInBackground reports whether this node may replicate entries while it writes them (ADR 0059). Raft counts
// the leader's copy at once. That is harmless if every majority includes a follower, because the transport withholds
// a follower's acknowledgement until the leader's copy is durable. A new configuration may leave this node as the
// only voter, so it is written first.
//
// It runs on Raft's main goroutine, which alone makes this node the leader or changes its configuration.
func (r *Replica) mayWriteInBackground(entries []*raft.Log) bool {
	running := r.raft.Load()
	reconfigures := slices.ContainsFunc(entries, func(e *raft.Log) bool { return e.Type == raft.LogConfiguration })
	return running != nil && running.State() == raft.Leader && !reconfigures && len(r.voters()) > 1
}

// logEnd returns this node's commit index and last log index.
func (r *Replica) logEnd() (committed, last uint64) {
	running := r.raft.Load()
	if running == nil {
		return 0, r.openedAt
	}
	return running.CommitIndex(), running.LastIndex()
}

func (r *Replica) leads(term uint64) bool {
	running := r.raft.Load()
	return running != nil && running.State() == raft.Leader && running.CurrentTerm() == term && !r.trans.GaveWay(term)
}

func (r *Replica) follows(leader raft.ServerID, term uint64) bool {
	running := r.raft.Load()
	return running != nil && r.leader() == string(leader) && running.State() == raft.Follower && running.CurrentTerm() == term
}

// openNetwork starts the transport and probes this node's previous and current address. If another process
// answers there under the same id, this process stops before any peer has recorded it.
func (r *Replica) openNetwork() error {
	r.trans = transport.New(transport.Config{
		Dir: r.dir, Address: r.cfg.RaftAddress(), RPCAddress: r.cfg.RPCAddress, Listener: r.cfg.Listener, Dial: r.cfg.Dial,
		Secure: r.cfg.Secure, Timeout: transportTimeout, Logger: r.cfg.Logger.Named("transport"),
		Ready: r.knowsMembers, Members: r.memberIDs, Leader: r.settledLeader, IsRevoked: r.isRevoked,
		IsRemoved: r.isRemoved, AnyVoter: r.anyVoter, Addresses: r.addresses,
		Version: r.Version, LogEnd: r.logEnd, WaitDurable: r.store.WaitDurable, Leads: r.leads, Follows: r.follows,
		Peers: r.cfg.peerIDs(), OnCalled: r.onCalled,
		OnRefused: r.onRefused, OnAccepted: func(id string) { r.accepted.Store(id, true) },
		OnLost:    func(id string) { trySend(r.lost, id) },
		Health:    r.answerHealthCheck,
		OnGaveWay: func(leader string, term uint64) { trySend(r.vacated, lostLeader{term: term, leader: leader}) },
	})
	r.probe(r.self)
	if err := r.fail.error(); err != nil { // see onRefused
		return err
	}
	return r.dir.Update(func(i *datadir.Identity) { i.Address = r.cfg.RaftAddress() })
}

// startRaft starts Raft. It recovers the panic with which Raft reports an unreadable log entry.
func (r *Replica) startRaft() error {
	err := logstore.Catch(func() error {
		running, err := raft.NewRaft(r.cfg.raftConfig(r.self), r.machine, r.logs, r.store, r.snaps, r.trans)
		if err == nil {
			r.raft.Store(running)
			r.changes = running.LeaderCh()
			running.RegisterObserver(raft.NewObserver(nil, false, r.observeLeader))
		}
		return err
	})
	if err := cmp.Or(r.fail.error(), err); err != nil { // a failure is the root cause, and names the file
		return fmt.Errorf("start raft: %w", err)
	}
	r.restores = r.machine.restores.Load()
	return nil
}
