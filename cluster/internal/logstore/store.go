// Package logstore stores Raft's log, term and vote in one bbolt file, using hashicorp/raft-boltdb. Open verifies
// the whole file, and a Watchdog exits the process when a disk operation fails or hangs.
package logstore

import (
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/cluster/internal/latency"
)

// Raft's stable-store keys for its last vote. The only other key is the current term.
const (
	keyVoteTerm      = "LastVoteTerm"
	keyVoteCandidate = "LastVoteCand"
)

// Store is an open raft.db. It implements Raft's log store and stable store.
//
// Store writes a vote's candidate before its term. Raft writes the term first, so a crash between the writes
// pairs the new term with the previous candidate, and Raft then grants that candidate a vote without comparing
// logs (cluster/RAFT.md). With the candidate first, a crash leaves the old vote term. That is harmless,
// because Raft has stored its newer current term before voting.
type Store struct {
	// Background, if set before the first use, reports whether StoreLogs may write these entries in the background.
	// Every later operation waits for that write, except FirstIndex and reads of older entries.
	Background func([]*raft.Log) bool
	// Writes, if set before the first use, observes the writes of log entries.
	Writes *latency.Tracker

	bolt     *raftboltdb.BoltStore
	path     string
	watchdog *Watchdog
	syncTime prometheus.Observer

	latest   atomic.Pointer[backgroundWrite]
	voteTerm uint64 // buffered until Raft stores the candidate; used only by Raft's main goroutine
}

var _ raft.MonotonicLogStore = (*Store)(nil) // Raft detects it at run time

// IsMonotonic makes Raft delete the whole log after installing a snapshot. Otherwise Raft would keep older
// entries, including uncommitted ones, and as leader could send them to a lagging follower.
func (s *Store) IsMonotonic() bool { return true }

// do runs an operation after the background write.
func (s *Store) do(operation string, call func() error) error {
	if err := s.await(allEntries); err != nil {
		return err
	}
	return s.watchdog.Do(s.path, operation, call)
}

// FirstIndex implements raft.LogStore.
func (s *Store) FirstIndex() (index uint64, err error) {
	err = s.watchdog.Do(s.path, "read the first index", func() error { index, err = s.bolt.FirstIndex(); return err })
	return index, err
}

// LastIndex implements raft.LogStore.
func (s *Store) LastIndex() (index uint64, err error) {
	err = s.do("read the last index", func() error { index, err = s.bolt.LastIndex(); return err })
	return index, err
}

// GetLog implements raft.LogStore.
func (s *Store) GetLog(index uint64, log *raft.Log) error {
	if err := s.await(index); err != nil {
		return err
	}
	return s.watchdog.Do(s.path, "read a log entry", func() error {
		err := s.bolt.GetLog(index, log)
		if err != nil && !errors.Is(err, raft.ErrLogNotFound) {
			return fmt.Errorf("entry %d: %w", index, err)
		}
		return err // unwrapped: Raft compares it with ==
	})
}

// StoreLog implements raft.LogStore.
func (s *Store) StoreLog(log *raft.Log) error { return s.StoreLogs([]*raft.Log{log}) }

// write writes and syncs entries.
func (s *Store) write(logs []*raft.Log) error {
	if s.Writes != nil {
		s.Writes.Begin()
		defer s.Writes.End()
	}

	start := time.Now()
	err := s.watchdog.Do(s.path, "write log entries", func() error { return s.bolt.StoreLogs(logs) })
	s.syncTime.Observe(time.Since(start).Seconds())
	return err
}

// TestWrite commits an empty transaction, which syncs the file like a write of entries.
func (s *Store) TestWrite() error {
	return s.do("write an empty transaction", func() error { return s.bolt.StoreLogs(nil) })
}

// DeleteRange implements raft.LogStore.
func (s *Store) DeleteRange(first, last uint64) error {
	return s.do("delete log entries", func() error { return s.bolt.DeleteRange(first, last) })
}

// Set implements raft.StableStore. After a vote's candidate it writes the buffered vote term.
func (s *Store) Set(key, value []byte) error {
	err := s.do("write "+string(key), func() error { return s.bolt.Set(key, value) })
	if err != nil || string(key) != keyVoteCandidate {
		return err
	}
	return s.do("write "+keyVoteTerm, func() error { return s.bolt.SetUint64([]byte(keyVoteTerm), s.voteTerm) })
}

// Get implements raft.StableStore.
func (s *Store) Get(key []byte) (value []byte, err error) {
	err = s.do("read "+string(key), func() error { value, err = s.bolt.Get(key); return err })
	return value, err
}

// SetUint64 implements raft.StableStore. It only buffers a vote's term, which Set then writes.
func (s *Store) SetUint64(key []byte, value uint64) error {
	if string(key) == keyVoteTerm {
		s.voteTerm = value
		return nil
	}
	return s.do("write "+string(key), func() error { return s.bolt.SetUint64(key, value) })
}

// GetUint64 implements raft.StableStore.
func (s *Store) GetUint64(key []byte) (value uint64, err error) {
	err = s.do("read "+string(key), func() error { value, err = s.bolt.GetUint64(key); return err })
	return value, err
}

// Close waits for the background write and closes the file.
func (s *Store) Close() error {
	_ = s.WaitDurable(allEntries) // the watchdog has reported a failure
	if err := s.bolt.Close(); err != nil {
		return fmt.Errorf("close %s: %w", s.path, err)
	}
	return nil
}
