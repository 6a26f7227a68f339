// Package backup reads and writes backup files (P14).
// It is not public: its API may change in any release.
//
// A backup is a snapshot of the state machine, compressed with gzip. The gzip header holds the time of the backup
// and, as its comment, the state hash. The state hash is the SHA-256 of the uncompressed content.
package backup

import (
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/fsm"
)

// commentPrefix precedes the state hash in the gzip header.
const commentPrefix = "concordat backup sha256:"

// Summary describes a backup. The field comments appear in docs/reference/cli.md.
type Summary struct {
	ClusterID  string    `json:"cluster_id"`
	Generation uint32    `json:"generation"`
	Index      uint64    `json:"index,string"` // The last log entry in the backup.
	StateHash  string    `json:"state_hash"`   // The hash that the state of every node had at this index.
	CreatedAt  time.Time `json:"created_at"`
	Undecided  int       `json:"undecided"`  // Transactions that an operator must decide after a restore.
	Unfinished int       `json:"unfinished"` // Undecided transactions, and those whose decision a restored cluster delivers again.
}

// Write writes a backup of s, taken at the given time, to w.
func Write(w io.Writer, s *fsm.Snapshot, at time.Time) error {
	z, err := gzip.NewWriterLevel(w, gzip.BestSpeed) // the node serves transactions meanwhile
	if err != nil {
		return err
	}
	_, hash := s.Hash()
	z.Comment = commentPrefix + hash
	z.ModTime = at
	if _, err := s.WriteTo(z); err != nil {
		return err
	}
	return z.Close()
}

// Read loads the state in a backup, and verifies that it has the hash that the node computed. It needs as much
// memory as the state does in a node.
func Read(r io.Reader) (*fsm.Machine, Summary, error) {
	z, err := gzip.NewReader(r)
	if err != nil {
		return nil, Summary{}, fmt.Errorf("not a Concordat backup: %w", err)
	}
	want, ok := strings.CutPrefix(z.Comment, commentPrefix)
	if !ok {
		return nil, Summary{}, errors.New("not a Concordat backup: its gzip header has no state hash")
	}
	m, err := fsm.Restore(z)
	if err == nil {
		_, err = io.Copy(io.Discard, z) // gzip verifies its checksum at the end
	}
	if err != nil {
		return nil, Summary{}, fmt.Errorf("cannot read the backup: %w", err)
	}
	index, hash := m.Snapshot().Hash()
	if hash != want {
		return nil, Summary{}, fmt.Errorf("the backup is damaged: its state has the hash %s, but its header says %q", hash, want)
	}
	return m, Summary{
		ClusterID: m.ClusterID(), Generation: m.Generation(), Index: index, StateHash: hash, CreatedAt: z.ModTime.UTC(),
		Undecided: m.PreparingCount(), Unfinished: m.UnfinishedCount(),
	}, nil
}

// ReadFile is Read for the file at path.
func ReadFile(path string) (*fsm.Machine, Summary, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, Summary{}, err
	}
	defer f.Close()
	m, summary, err := Read(f)
	if err != nil {
		return nil, Summary{}, fmt.Errorf("%s: %w", path, err)
	}
	return m, summary, nil
}

// Restore creates a data directory from the state m of a backup. Node nodeID is the only member of the restored cluster,
// which has the next generation and knows no participant's address. Restore fails if dataDir holds a cluster's data,
// or if the backup has revoked nodeID. reason goes into the audit log.
func Restore(m *fsm.Machine, dataDir, nodeID, reason string) error {
	if err := checkUnused(dataDir); err != nil {
		return err
	}
	m.DetachParticipants()
	cluster.AuditOffline(m, nodeID, "Restore", reason)
	return cluster.StartGeneration(dataDir, nodeID, m, 0)
}

// RestorePoint is like Restore, but takes the state of a restore point. incarnations maps each database to its new
// incarnation, and returnDatabases must store these in the databases. It is called after all checks have passed and before
// dataDir is written. RestorePoint does nothing if an earlier call with the same incarnations has already written dataDir.
func RestorePoint(m *fsm.Machine, incarnations map[string]string, dataDir, nodeID, reason string, returnDatabases func() error) error {
	if err := checkUnused(dataDir); err != nil {
		if hasReturned(dataDir, nodeID, incarnations) {
			return nil
		}
		return fmt.Errorf("%s is not empty: stop all nodes, and move their data away, because a return to a point needs empty data directories", dataDir)
	}
	if err := cluster.CheckFirstNode(m, nodeID); err != nil {
		return err
	}
	if err := returnDatabases(); err != nil {
		return err
	}

	m.DetachParticipants()
	for name, incarnation := range incarnations {
		m.ReturnParticipant(name, incarnation)
	}
	cluster.AuditOffline(m, nodeID, "RestorePoint", reason)
	return cluster.StartGeneration(dataDir, nodeID, m, 0)
}

// hasReturned reports whether dataDir belongs to the node and already contains the given incarnations.
func hasReturned(dataDir, nodeID string, incarnations map[string]string) bool {
	stored, err := cluster.ReadState(dataDir)
	if err != nil || stored.NodeID != nodeID {
		return false
	}
	for name, incarnation := range incarnations {
		if p := stored.Machine.Participant(name); p == nil || p.Incarnation != incarnation {
			return false
		}
	}
	return true
}

// checkUnused returns nil if dataDir has no files of a node, or only those of a node that never got a cluster's state.
func checkUnused(dataDir string) error {
	exists := func(name string) bool { _, err := os.Lstat(filepath.Join(dataDir, name)); return err == nil }
	if !slices.ContainsFunc([]string{datadir.NodeFile, datadir.LogFile, datadir.SnapshotsDir}, exists) {
		return nil
	}
	switch _, err := cluster.ReadState(dataDir); {
	case errors.Is(err, cluster.ErrNoState):
		return nil
	case err != nil:
		return fmt.Errorf("%s is not empty, and its data cannot be checked; restore to an empty directory, or fix this: %w", dataDir, err)
	}
	return fmt.Errorf("%s holds the data of a node, which may be newer than the backup: "+
		"use 'concordat cluster recover' to continue from them, or restore to an empty directory", dataDir)
}
