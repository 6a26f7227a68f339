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
	"github.com/concordat-tx/concordat/cluster/logstore"
	"github.com/concordat-tx/concordat/cluster/transport"
)

// closeGrace bounds the clean-up of an Open that failed.
const closeGrace = 5 * time.Second

// Open starts a replica, or says why it must not start: a data directory that
// is in use, of another node, damaged, or known to the other nodes under
// another incarnation. The node joins elections at once; it leads only while
// RunLeadership runs.
func Open(cfg Config) (*Replica, error) {
	r, err := openReplica(cfg)
	if err != nil {
		_ = cfg.Listener.Close() // it may be closed already
	}
	return r, err
}

func openReplica(cfg Config) (*Replica, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg.logEffective()
	dir, err := datadir.Open(cfg.DataDir, cfg.NodeID)
	if err != nil {
		return nil, err
	}
	r := &Replica{
		cfg: cfg, dir: dir, fail: newFailure(cfg.Logger, cfg.Fatal),
		lost: make(chan string, losses), closing: make(chan struct{}), verifying: make(chan struct{}, 1), gone: make(chan struct{}), metrics: newMetrics(),
	}
	if err := r.open(); err != nil {
		close(r.closing)
		ctx, cancel := context.WithTimeout(context.Background(), closeGrace)
		defer cancel()
		return nil, errors.Join(err, r.closeResources(ctx))
	}
	return r, nil
}

func (r *Replica) open() error {
	for _, step := range []func() error{
		r.openFiles, r.dir.AddStart, r.openNetwork, r.bootstrap, r.startRaft, r.checkMembers, r.fail.serve,
	} {
		// A failure that another goroutine has reported ends the start as well.
		if err := cmp.Or(step(), r.fail.error()); err != nil {
			return err
		}
	}
	if r.cfg.Metrics != nil {
		if err := r.cfg.Metrics.Register(r.metrics); err != nil {
			return fmt.Errorf("metrics of the replica: %w (one Replica a registry)", err)
		}
		r.registered = true
	}
	r.proposer = newProposer(r.cfg.Wall, r.submitBatch)
	r.tasks.Go(r.meetPeers)
	r.tasks.Go(r.watchLostPeers)
	r.tasks.Go(r.adaptTimeouts)
	r.tasks.Go(r.takeFirstSnapshot)
	return nil
}

func (r *Replica) openFiles() error {
	watchdog := &logstore.Watchdog{Deadline: r.cfg.DiskDeadline, Hook: r.cfg.Disk, Fail: r.fail.stop}
	path := r.dir.File(datadir.LogFile)
	if self := r.dir.Identity(); !self.Bootstrapped && self.ClusterID == "" {
		// What is there was left by a process that died while it made the file. Raft has not run on it.
		if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("make the log anew: %w", err)
		}
	}
	var err error
	if r.snaps, err = openSnapshots(r.cfg.DataDir, watchdog, r.metrics, r.cfg.Logger.Named("snapshot")); err != nil {
		return err
	}
	snapshotIndex, err := r.snaps.newest()
	if err != nil {
		return err
	}
	if r.store, err = logstore.Open(path, snapshotIndex, watchdog, r.metrics.sync); err != nil {
		return err
	}
	if err := r.checkLog(snapshotIndex); err != nil {
		return err
	}
	if r.logs, err = raft.NewLogCache(logCacheEntries, r.store); err != nil {
		return fmt.Errorf("log cache: %w", err)
	}
	r.machine = newMachine(path, r.snaps.dir, r.fail, r.learnCluster, r.cfg.Logger)
	return nil
}

// checkLog refuses a log that is empty and must not be. Raft would run on with
// the term and the votes that are still there.
func (r *Replica) checkLog(snapshotIndex uint64) error {
	last, err := r.store.LastIndex()
	if err != nil {
		return fmt.Errorf("last index: %w", err)
	}
	r.openedAt = max(last, snapshotIndex)
	if r.openedAt == 0 && r.dir.Identity().Bootstrapped {
		return r.lostLog()
	}
	return nil
}

// logEnd returns up to where this node knows its log to be committed, and the last entry.
func (r *Replica) logEnd() (committed, last uint64) {
	running := r.raft.Load()
	if running == nil {
		return 0, r.openedAt
	}
	return running.CommitIndex(), running.LastIndex()
}

func (r *Replica) leads(term uint64) bool {
	running := r.raft.Load()
	return running != nil && running.State() == raft.Leader && running.CurrentTerm() == term
}

func (r *Replica) follows(leader raft.ServerID, term uint64) bool {
	running := r.raft.Load()
	return running != nil && r.LeaderID() == string(leader) && running.State() == raft.Follower && running.CurrentTerm() == term
}

func (r *Replica) lostLog() error {
	return fmt.Errorf("%s has lost the log and the votes of node %q; %s", r.cfg.DataDir, r.cfg.NodeID, datadir.ReplaceProcedure)
}

// openNetwork also connects to this node's own address. If another process answers there as this
// node, on a copy of the data directory, this one stops before any other node has met it.
func (r *Replica) openNetwork() error {
	r.trans = transport.New(transport.Config{
		Dir: r.dir, Address: r.cfg.address(), Listener: r.cfg.Listener, Dial: r.cfg.Dial,
		Timeout: r.cfg.TransportTimeout, Logger: r.cfg.Logger.Named("transport"),
		IsMember: r.isMember, MemberAt: r.memberAt, LogEnd: r.logEnd, Leads: r.leads, Follows: r.follows,
		OnRefused: r.wasRefused, OnAccepted: r.accept, OnLost: r.lostPeer,
	})
	r.meetPeer(Peer{ID: r.cfg.NodeID, Address: r.cfg.address()})
	return r.fail.error() // see wasRefused
}

// startRaft runs Raft over everything opened so far. Raft panics on a log
// entry that it cannot read.
func (r *Replica) startRaft() error {
	var running *raft.Raft
	err := logstore.Catch(func() (err error) {
		running, err = raft.NewRaft(r.cfg.raftConfig(), r.machine, r.logs, r.store, r.snaps, r.trans)
		return err
	})
	if failed := r.fail.error(); failed != nil {
		err = failed // it names the file; Raft's own error only follows from it
	}
	if running != nil {
		r.raft.Store(running)
		r.changes = running.LeaderCh()
		r.metrics.watchLeader(running)
	}
	if err != nil {
		return fmt.Errorf("start raft: %w", err)
	}
	_, r.restores = r.machine.applied()
	return nil
}

// checkMembers compares --peers with what the log says, which counts.
func (r *Replica) checkMembers() error {
	members := r.members()
	given := slices.Clone(r.cfg.Peers)
	sortPeers(given)
	if slices.Equal(members, given) {
		return nil
	}
	// Members come and go one at a time. A list without any other member of the log
	// is that of another cluster, or the nodes have moved, all at once.
	common := func(p Peer) bool { return p.ID != r.cfg.NodeID && slices.Contains(members, p) }
	if len(members) > 1 && !slices.ContainsFunc(given, common) {
		return fmt.Errorf("%s belongs to a cluster with the members %s, and --peers names none of the other nodes as they are there: %s. "+
			"If it is the directory of another cluster, start the node with its own. If the nodes have new addresses: this version cannot "+
			"change those of members, so make the old ones lead to the nodes again and start them with the old --peers",
			r.cfg.DataDir, peerList(members), peerList(given))
	}
	r.cfg.Logger.Warn("the peers given are not the members of the cluster; the members count",
		"given", peerList(given), "members", peerList(members))
	return nil
}

// learnCluster writes the cluster's id into node.json, once.
func (r *Replica) learnCluster(id string) {
	if err := r.dir.SetClusterID(id); err != nil {
		r.fail.stop(err)
	}
}
