package cluster

import (
	"context"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/fsm"
)

// Peer is one node of the cluster and its Raft address, host:port.
type Peer struct{ ID, Address string }

// Config is everything a Replica is told. DefaultConfig fills in all but the
// fields of the first group; no zero value is replaced behind the caller's back.
type Config struct {
	// NodeID is this node's name in Peers.
	NodeID string
	// DataDir holds this node's log, snapshots and identity, and nothing else.
	DataDir string
	// Peers is the first configuration, identical on every node, this one included.
	Peers []Peer
	// RPCAddress and HTTPAddress are what Establish announces.
	RPCAddress, HTTPAddress string

	// Listener receives Raft's connections; Open and Close close it. Dial opens them.
	Listener net.Listener
	Dial     func(ctx context.Context, address string) (net.Conn, error)

	// Heartbeat, Election and Lease are Raft's timeouts; Lease <= Heartbeat <= Election.
	// They are for a leader that vanishes without closing its connections: the
	// followers of one whose process ended elect another at once.
	Heartbeat, Election, Lease time.Duration
	// CommitTimeout bounds how late a follower learns of a commit when traffic stops.
	CommitTimeout time.Duration
	// TransportTimeout bounds one RPC between nodes, connecting included.
	TransportTimeout time.Duration
	// A snapshot is taken when there are SnapshotThreshold entries since the last one. Each node
	// looks after a random time between one and two times SnapshotInterval.
	SnapshotThreshold uint64
	SnapshotInterval  time.Duration
	// TrailingLogs is how many entries are kept behind a snapshot.
	TrailingLogs uint64
	// DiskDeadline is how long one call of the store may take before the node
	// stops: Raft's own lease check does not notice a disk that hangs (raft#503).
	DiskDeadline time.Duration

	// Wall is the wall clock, which entries are stamped with for people to read:
	// nothing is decided by it, and it may jump (P11).
	Wall func() time.Time

	// Disk, if set, makes every call on the log, on what Raft keeps beside it, and
	// on snapshots: it may delay it, or fail it before or after it is made.
	Disk func(file, operation string, call func() error) error

	Logger hclog.Logger
	// Metrics takes the replica's collectors until it is closed; nil keeps them to it.
	Metrics prometheus.Registerer
	// Fatal ends the process. If it returns, as in tests, the calling goroutine stops, and
	// the replica can only be closed.
	Fatal func(error)
}

const (
	// maxInFlight is how many entries of ours may be uncommitted at once: the
	// proposer has one, and Establish is never beside it.
	maxInFlight = 1
	// maxAppendEntries bounds one AppendEntries RPC: with entries at their
	// largest 16 MiB, which must fit into TransportTimeout.
	maxAppendEntries = 64
	// logCacheEntries are kept in memory for followers and the state machine, which
	// read them when they were just written.
	logCacheEntries = 128
	// retainSnapshots is how many snapshots are kept.
	retainSnapshots = 2
	// establishRetry paces the retries of a barrier that failed for another
	// reason than lost leadership.
	establishRetry = 50 * time.Millisecond
)

// DefaultConfig is for nodes in one data centre.
func DefaultConfig() Config {
	return Config{
		Heartbeat:         time.Second,
		Election:          time.Second,
		Lease:             time.Second,
		CommitTimeout:     20 * time.Millisecond,
		TransportTimeout:  2 * time.Second,
		SnapshotThreshold: 8192,
		SnapshotInterval:  2 * time.Minute,
		TrailingLogs:      10240,
		DiskDeadline:      10 * time.Second,
		Dial:              dialTCP,
		Wall:              time.Now,
		Logger:            hclog.Default().Named("cluster"),
		Fatal:             func(error) { os.Exit(1) },
	}
}

func dialTCP(ctx context.Context, address string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "tcp", address)
}

// WideArea sets the timeouts for nodes that are far apart.
func (c *Config) WideArea() {
	c.Heartbeat, c.Election, c.Lease = 3*time.Second, 3*time.Second, 3*time.Second
}

// Validate returns a *fsm.FieldError for the first field that is out of bounds.
func (c Config) Validate() error {
	if err := c.validateIdentity(); err != nil {
		return err
	}
	for _, d := range []struct {
		field    string
		value    time.Duration
		min, max time.Duration
	}{
		{"heartbeat", c.Heartbeat, 10 * time.Millisecond, time.Minute},
		{"election", c.Election, c.Heartbeat, time.Minute},
		{"lease", c.Lease, 10 * time.Millisecond, c.Heartbeat},
		{"commit timeout", c.CommitTimeout, time.Millisecond, time.Minute},
		{"transport timeout", c.TransportTimeout, 10 * time.Millisecond, time.Minute},
		{"snapshot interval", c.SnapshotInterval, 5 * time.Millisecond, 24 * time.Hour},
		{"disk deadline", c.DiskDeadline, 10 * time.Millisecond, time.Hour},
	} {
		if d.value < d.min || d.value > d.max {
			return outOf(d.field, d.value, d.min, d.max)
		}
	}
	if c.SnapshotThreshold == 0 {
		return outOf("snapshot threshold", c.SnapshotThreshold, 1, 1<<30)
	}
	// Fewer trailing logs than twice what is in flight invite raft#697.
	if c.TrailingLogs < 2*maxInFlight {
		return outOf("trailing logs", c.TrailingLogs, 2*maxInFlight, 1<<30)
	}
	return nil
}

func outOf[T any](field string, got, lo, hi T) error {
	return &fsm.FieldError{Field: field, Limit: fmt.Sprintf("%v to %v", lo, hi), Got: fmt.Sprint(got)}
}

func (c Config) validateIdentity() error {
	if c.DataDir == "" {
		return &fsm.FieldError{Field: "data directory", Limit: "required", Got: "nothing"}
	}
	if err := fsm.CheckNodeID("id", c.NodeID); err != nil {
		return err
	}
	if len(c.Peers) == 0 || len(c.Peers) > 9 {
		return &fsm.FieldError{Field: "peers", Limit: "1 to 9 nodes", Got: fmt.Sprint(len(c.Peers))}
	}
	ids, addresses := map[string]bool{}, map[string]bool{}
	for _, p := range c.Peers {
		if err := fsm.CheckNodeID("peers", p.ID); err != nil {
			return err
		}
		if _, _, err := net.SplitHostPort(p.Address); err != nil {
			return &fsm.FieldError{Field: "peers", Limit: "addresses of the form host:port", Got: p.Address}
		}
		if ids[p.ID] || addresses[p.Address] {
			return &fsm.FieldError{Field: "peers", Limit: "each id and address once", Got: p.ID + "=" + p.Address + " again"}
		}
		ids[p.ID], addresses[p.Address] = true, true
	}
	if !ids[c.NodeID] {
		return &fsm.FieldError{Field: "peers", Limit: "must name this node, " + c.NodeID, Got: peerList(c.Peers)}
	}
	return nil
}

func peerList(peers []Peer) string {
	list := make([]string, len(peers))
	for i, p := range peers {
		list[i] = p.ID + "=" + p.Address
	}
	return strings.Join(list, ",")
}

// address is the Raft address of this node as the others know it.
func (c Config) address() string {
	i := slices.IndexFunc(c.Peers, func(p Peer) bool { return p.ID == c.NodeID })
	return c.Peers[i].Address
}

// raftConfig leaves nothing to the library's defaults.
func (c Config) raftConfig() *raft.Config {
	return &raft.Config{
		ProtocolVersion:    raft.ProtocolVersionMax,
		LocalID:            raft.ServerID(c.NodeID),
		HeartbeatTimeout:   c.Heartbeat,
		ElectionTimeout:    c.Election,
		LeaderLeaseTimeout: c.Lease,
		CommitTimeout:      c.CommitTimeout,
		MaxAppendEntries:   maxAppendEntries,
		// Buffered, an entry could be left behind at shutdown without an answer.
		BatchApplyCh:      false,
		ShutdownOnRemove:  true,
		TrailingLogs:      c.TrailingLogs,
		SnapshotInterval:  c.SnapshotInterval,
		SnapshotThreshold: c.SnapshotThreshold,
		PreVoteDisabled:   false,
		NoLegacyTelemetry: true,
		Logger:            newRateLimitedLogger(c.Logger.Named("raft")),
	}
}

// logEffective says at the start what holds.
func (c Config) logEffective() {
	c.Logger.Info("configuration", "node", c.NodeID, "data_dir", c.DataDir, "peers", peerList(c.Peers),
		"heartbeat", c.Heartbeat, "election", c.Election, "lease", c.Lease, "snapshot_threshold", c.SnapshotThreshold,
		"snapshot_interval", c.SnapshotInterval, "trailing_logs", c.TrailingLogs, "disk_deadline", c.DiskDeadline)
}
