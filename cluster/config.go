package cluster

import (
	"cmp"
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

	"github.com/concordat-tx/concordat/cluster/transport"
	"github.com/concordat-tx/concordat/fsm"
)

// Peer is one node of the cluster and its Raft address, host:port.
type Peer struct{ ID, Address string }

// Config configures a Replica. Start from DefaultConfig and set NodeID, DataDir, Peers, the addresses and
// Listener. Zero values are not replaced by defaults.
type Config struct {
	// NodeID is this node's name in Peers.
	NodeID string
	// DataDir holds this node's log, snapshots and identity, and nothing else.
	DataDir string
	// Peers lists the initial members, including this node. They must be the same on all nodes of a new
	// cluster. Later the log determines the members, and Peers only supplies addresses.
	Peers []Peer
	// Address is this node's Raft address if Peers is empty. The node then cannot start a new cluster.
	Address string
	// RPCAddress and HTTPAddress are announced to the cluster when this node becomes leader.
	RPCAddress, HTTPAddress string
	// TrustDomain, if set, is logged when this node becomes leader.
	TrustDomain string
	// OnPolicy, if set, receives each new policy before the next entry is applied. It must not block.
	OnPolicy func(*fsm.Policy)

	// Listener accepts Raft connections and Dial opens them. Close or a failed Open closes Listener.
	Listener net.Listener
	Dial     func(ctx context.Context, address string) (net.Conn, error)
	// Secure, if set, authenticates and encrypts every Raft connection.
	Secure transport.SecureFunc

	// Heartbeat, Election and Lease are Raft's timeouts; Lease <= Heartbeat <= Election. They detect a leader
	// that hangs or is partitioned. A leader whose process exits is replaced immediately.
	Heartbeat, Election, Lease time.Duration
	// CommitTimeout bounds how late a follower learns of a commit when traffic stops.
	CommitTimeout time.Duration
	// TransportTimeout bounds one RPC between nodes, including the dial.
	TransportTimeout time.Duration
	// A node takes a snapshot after SnapshotThreshold new entries. It checks at random intervals of one to two
	// times SnapshotInterval.
	SnapshotThreshold uint64
	SnapshotInterval  time.Duration
	// TrailingLogs is the number of entries that the log retains after a snapshot is taken.
	TrailingLogs uint64
	// DiskDeadline is how long one disk operation may take before the node exits. Raft's lease does not detect a
	// hung disk (raft#503).
	DiskDeadline time.Duration

	// Wall returns the time with which entries are stamped. It is for display only and may jump (P11).
	Wall func() time.Time

	// Disk, if set, wraps every operation on the log, the vote and snapshots. Tests use it to inject faults.
	Disk func(file, operation string, call func() error) error

	Logger hclog.Logger
	// Metrics, if set, holds the replica's collectors until Close.
	Metrics prometheus.Registerer
	// Fatal exits the process. If it returns, as in tests, the replica can only be closed.
	Fatal func(error)
}

const (
	// maxInFlight is the most entries proposed at a time: one by the proposer, or one Establish. ReadState
	// relies on this to find the entries that were committed.
	maxInFlight = 1
	// maxAppendEntries limits one AppendEntries RPC, which must complete within TransportTimeout.
	maxAppendEntries = 64
	// logCacheEntries recent entries are cached for replication and for the state machine.
	logCacheEntries = 128
	// retainSnapshots is the number of snapshots kept on disk.
	retainSnapshots = 2
	// establishRetry is the delay before a node that still leads retries a failed barrier.
	establishRetry = 50 * time.Millisecond
)

// DefaultConfig returns defaults for nodes in one data center.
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
			return rangeError(d.field, d.value, d.min, d.max)
		}
	}
	if c.SnapshotThreshold == 0 {
		return rangeError("snapshot threshold", c.SnapshotThreshold, 1, 1<<30)
	}
	// Fewer trailing entries than twice the number in flight can trigger raft#697.
	if c.TrailingLogs < 2*maxInFlight {
		return rangeError("trailing logs", c.TrailingLogs, 2*maxInFlight, 1<<30)
	}
	return nil
}

func rangeError[T any](field string, got, lo, hi T) error {
	return &fsm.FieldError{Field: field, Limit: fmt.Sprintf("%v to %v", lo, hi), Got: fmt.Sprint(got)}
}

func (c Config) validateIdentity() error {
	if c.DataDir == "" {
		return &fsm.FieldError{Field: "data directory", Limit: "required", Got: "nothing"}
	}
	if err := fsm.CheckNodeID("id", c.NodeID); err != nil {
		return err
	}
	if len(c.Peers) == 0 && c.Address != "" {
		return nil
	}
	if len(c.Peers) == 0 || len(c.Peers) > maxMembers {
		return &fsm.FieldError{Field: "peers", Limit: fmt.Sprintf("1 to %d nodes", maxMembers), Got: fmt.Sprint(len(c.Peers))}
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

// RaftAddress returns this node's advertised Raft address.
func (c Config) RaftAddress() string { return cmp.Or(c.peerAddress(c.NodeID), c.Address) }

// peerAddress returns a node's address in Peers, or "".
func (c Config) peerAddress(node string) string {
	if i := slices.IndexFunc(c.Peers, func(p Peer) bool { return p.ID == node }); i >= 0 {
		return c.Peers[i].Address
	}
	return ""
}

// raftConfig returns Raft's configuration, without relying on the library's defaults.
func (c Config) raftConfig(memberID string) *raft.Config {
	return &raft.Config{
		ProtocolVersion:    raft.ProtocolVersionMax,
		LocalID:            raft.ServerID(memberID),
		HeartbeatTimeout:   c.Heartbeat,
		ElectionTimeout:    c.Election,
		LeaderLeaseTimeout: c.Lease,
		CommitTimeout:      c.CommitTimeout,
		MaxAppendEntries:   maxAppendEntries,
		// With a buffered channel, an entry could remain without a result at shutdown.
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

func (c Config) logEffective() {
	c.Logger.Info("configuration", "node", c.NodeID, "data_dir", c.DataDir, "peers", peerList(c.Peers),
		"heartbeat", c.Heartbeat, "election", c.Election, "lease", c.Lease, "snapshot_threshold", c.SnapshotThreshold,
		"snapshot_interval", c.SnapshotInterval, "trailing_logs", c.TrailingLogs, "disk_deadline", c.DiskDeadline)
}
