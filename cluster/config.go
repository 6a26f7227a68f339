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

	"github.com/concordat-tx/concordat/cluster/internal/transport"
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
	// Peers lists the nodes from which Bootstrap forms a cluster, including this node. Later the log determines the
	// members, and Peers only supplies addresses.
	Peers []Peer
	// Address is this node's Raft address if Peers is empty. The node then cannot be an initial member.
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

	// Heartbeat and Election are Raft's timeouts; Heartbeat <= Election. Heartbeat is also the leader's lease. They
	// detect a leader that hangs or is partitioned. A leader whose process exits is replaced immediately.
	Heartbeat, Election time.Duration
	// A node takes a snapshot after SnapshotThreshold new entries. It checks at random intervals of one to two
	// times SnapshotInterval.
	SnapshotThreshold uint64
	SnapshotInterval  time.Duration
	// TrailingLogs is the number of entries that the log retains after a snapshot is taken.
	TrailingLogs uint64

	// Wall returns the time with which entries are stamped. It is for display only and may jump (P11).
	Wall func() time.Time

	// Disk, if set, wraps every operation on the log, the vote and snapshots. Tests use it to inject faults.
	Disk func(file, operation string, call func() error) error

	Logger hclog.Logger
	// Metrics, if set, registers the replica's collectors. It can serve only one call of Open.
	Metrics prometheus.Registerer
	// Fatal exits the process. If it returns, as in tests, the replica can only be closed.
	Fatal func(error)
}

const (
	// transportTimeout bounds one RPC between nodes, including the dial.
	transportTimeout = 2 * time.Second
	// diskDeadline is how long one disk operation may take before the node exits. Raft's lease does not detect a
	// hung disk (raft#503).
	diskDeadline = 10 * time.Second
	// maxInFlight is the most entries proposed at a time: one by the proposer, or one Establish. ReadState
	// relies on this to find the entries that were committed.
	maxInFlight = 1
	// maxAppendEntries limits one AppendEntries RPC, which must complete within transportTimeout.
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
		SnapshotThreshold: 8192,
		SnapshotInterval:  2 * time.Minute,
		TrailingLogs:      10240,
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
func (c *Config) WideArea() { c.Heartbeat, c.Election = 3*time.Second, 3*time.Second }

// Validate returns a *fsm.FieldError for the first field that is out of bounds.
func (c Config) Validate() error {
	const large = 1 << 30 // larger counts are valid too
	return cmp.Or(
		c.validateIdentity(),
		checkRange("heartbeat", c.Heartbeat, 10*time.Millisecond, time.Minute),
		checkRange("election", c.Election, c.Heartbeat, time.Minute),
		checkRange("snapshot interval", c.SnapshotInterval, 5*time.Millisecond, 24*time.Hour),
		checkRange("snapshot threshold", min(c.SnapshotThreshold, large), 1, large),
		// Fewer trailing entries than twice the number in flight can trigger raft#697.
		checkRange("trailing logs", min(c.TrailingLogs, large), 2*maxInFlight, large),
	)
}

func checkRange[T cmp.Ordered](field string, got, lo, hi T) error {
	if lo <= got && got <= hi {
		return nil
	}
	return &fsm.FieldError{Field: field, Limit: fmt.Sprintf("%v to %v", lo, hi), Got: fmt.Sprint(got)}
}

func (c Config) validateIdentity() error {
	if c.DataDir == "" {
		return &fsm.FieldError{Field: "data directory", Limit: "a path", Got: "nothing"}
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
	ids := map[string]bool{}
	addresses := map[string]bool{}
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
		ids[p.ID] = true
		addresses[p.Address] = true
	}
	if !ids[c.NodeID] {
		return &fsm.FieldError{Field: "peers", Limit: "a list that includes this node, " + c.NodeID, Got: peerList(c.Peers)}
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

// peerIDs returns the sorted ids of Peers.
func (c Config) peerIDs() (ids []string) {
	for _, p := range c.Peers {
		ids = append(ids, p.ID)
	}
	slices.Sort(ids)
	return ids
}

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
		LeaderLeaseTimeout: c.Heartbeat,
		CommitTimeout:      c.Heartbeat / 2, // only a fallback: the transport tells followers of commits
		MaxAppendEntries:   maxAppendEntries,
		// With a buffered channel, an entry could remain without a result at shutdown.
		BatchApplyCh:      false,
		ShutdownOnRemove:  true,
		TrailingLogs:      c.TrailingLogs,
		SnapshotInterval:  c.SnapshotInterval,
		SnapshotThreshold: c.SnapshotThreshold,
		PreVoteDisabled:   false,
		NoLegacyTelemetry: true,
		Logger:            &rateLimitedLogger{Logger: c.Logger.Named("raft")},
	}
}
