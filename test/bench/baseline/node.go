// Package baseline is a minimal two-phase commit over Raft: hashicorp/raft with
// its default store, which syncs every entry, gRPC, and nothing else. It has no locks,
// timeouts, retries or recovery. It shows what the coordinator's features cost.
// It is not public: its API may change in any release.
//
// A transaction has three commands: begin (128 bytes), decide (32) and finish (24).
// Commands that are proposed while an entry commits become the next entry. Two
// participants are called to prepare before the decision and to commit after it.
// The client is answered at the decision.
package baseline

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"io"
	"log"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"google.golang.org/grpc"
)

// Sizes of commands in bytes.
const (
	beginBytes  = 128
	decideBytes = 32
	finishBytes = 24
)

const (
	maxBatch      = 256  // commands in one entry
	maxUnfinished = 4096 // transactions that are answered and not finished; the next one waits
	raftTimeout   = 10 * time.Second
)

// node is one of the replicas.
type node struct {
	raft         *raft.Raft
	state        *counter
	participants []*grpc.ClientConn
	proposals    chan proposal
	unfinished   chan struct{}
}

type proposal struct {
	command []byte
	done    chan<- error
}

// State is the status of a node.
type State struct {
	Leader     bool  `json:"leader"`
	Commands   int64 `json:"commands"` // applied
	Unfinished int   `json:"unfinished"`
}

func newNode(name, dir, peers string, participants []string) (*node, error) {
	n := &node{state: &counter{}, proposals: make(chan proposal, 2*maxUnfinished), unfinished: make(chan struct{}, maxUnfinished)}
	for _, address := range participants {
		conn, err := dial(address)
		if err != nil {
			return nil, err
		}
		n.participants = append(n.participants, conn)
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	store, err := raftboltdb.New(raftboltdb.Options{Path: filepath.Join(dir, "raft.db")})
	if err != nil {
		return nil, err
	}
	cache, err1 := raft.NewLogCache(512, store)
	logger := hclog.New(&hclog.LoggerOptions{Name: name, Level: hclog.Warn, Output: os.Stderr})
	snapshots, err2 := raft.NewFileSnapshotStoreWithLogger(dir, 1, logger)
	cfg := raft.DefaultConfig()
	cfg.LocalID, cfg.Logger = raft.ServerID(name), logger
	// The baseline does not recover from an election, so a pause of the machine should not cause one.
	cfg.HeartbeatTimeout, cfg.ElectionTimeout, cfg.LeaderLeaseTimeout = 2*time.Second, 2*time.Second, 2*time.Second
	var members raft.Configuration
	var own string
	for _, peer := range strings.Split(peers, ",") {
		id, address, _ := strings.Cut(peer, "=")
		members.Servers = append(members.Servers, raft.Server{ID: raft.ServerID(id), Address: raft.ServerAddress(address)})
		if id == name {
			own = address
		}
	}
	bound, err3 := net.ResolveTCPAddr("tcp", own)
	if err := errors.Join(err1, err2, err3); err != nil {
		return nil, err
	}
	transport, err := raft.NewTCPTransportWithLogger(own, bound, 3, raftTimeout, logger)
	if err != nil {
		return nil, err
	}
	err = raft.BootstrapCluster(cfg, cache, store, snapshots, transport, members)
	if err != nil && !errors.Is(err, raft.ErrCantBootstrap) { // a node that has run before cannot
		return nil, err
	}
	n.raft, err = raft.NewRaft(cfg, n.state, cache, store, snapshots, transport)
	go n.propose() // until the process ends
	return n, err
}

// propose writes waiting commands as one entry. One entry is in flight at a time.
func (n *node) propose() {
	for first := range n.proposals {
		batch := []proposal{first}
		for len(batch) < maxBatch && len(n.proposals) > 0 {
			batch = append(batch, <-n.proposals)
		}
		var entry []byte
		for _, p := range batch {
			entry = binary.BigEndian.AppendUint16(entry, uint16(len(p.command)))
			entry = append(entry, p.command...)
		}
		err := n.raft.Apply(entry, raftTimeout).Error()
		for _, p := range batch {
			p.done <- err
		}
	}
}

// apply returns when a command with this id is committed and applied here.
func (n *node) apply(id []byte, size int) error {
	command, done := make([]byte, size), make(chan error, 1)
	copy(command, id)
	n.proposals <- proposal{command, done}
	return <-done
}

// submit runs one transaction and returns at the decision.
func (n *node) submit(ctx context.Context, id []byte) ([]byte, error) {
	n.unfinished <- struct{}{}
	err := n.apply(id, beginBytes)
	if err == nil {
		err = n.callParticipants(ctx, "Prepare", id)
	}
	if err == nil {
		err = n.apply(id, decideBytes)
	}
	if err != nil {
		<-n.unfinished
		return nil, err
	}
	go func() {
		defer func() { <-n.unfinished }()
		err := n.callParticipants(context.Background(), "Commit", id)
		if err == nil {
			err = n.apply(id, finishBytes)
		}
		if err != nil {
			log.Printf("transaction %x stays unfinished: %v", id, err)
		}
	}()
	return nil, nil
}

func (n *node) callParticipants(ctx context.Context, method string, id []byte) error {
	errs := make([]error, len(n.participants))
	var calls sync.WaitGroup
	for i, conn := range n.participants {
		calls.Go(func() { _, errs[i] = call(ctx, conn, method, id) })
	}
	calls.Wait()
	return errors.Join(errs...)
}

func (n *node) methods() map[string]method {
	return map[string]method{
		"Submit": n.submit,
		"Put":    func(_ context.Context, id []byte) ([]byte, error) { return nil, n.apply(id, beginBytes) },
		"State": func(context.Context, []byte) ([]byte, error) {
			return json.Marshal(State{n.raft.State() == raft.Leader, n.state.commands.Load(), len(n.unfinished)})
		},
	}
}

// counter is the replicated state: how many commands were applied.
type counter struct{ commands atomic.Int64 }

func (c *counter) Apply(l *raft.Log) any {
	for entry := l.Data; len(entry) > 0; entry = entry[2+binary.BigEndian.Uint16(entry):] {
		c.commands.Add(1)
	}
	return nil
}

func (c *counter) Snapshot() (raft.FSMSnapshot, error) { return snapshot(c.commands.Load()), nil }

func (c *counter) Restore(r io.ReadCloser) error {
	var commands int64
	err := binary.Read(r, binary.BigEndian, &commands)
	c.commands.Store(commands)
	return errors.Join(err, r.Close())
}

type snapshot int64

func (s snapshot) Persist(sink raft.SnapshotSink) error {
	return errors.Join(binary.Write(sink, binary.BigEndian, int64(s)), sink.Close())
}

func (snapshot) Release() {}
