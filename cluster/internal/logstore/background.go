package logstore

import (
	"errors"
	"math"

	"github.com/hashicorp/raft"
)

// backgroundWrite is a write of log entries that continues after StoreLogs has returned (ADR 0059).
type backgroundWrite struct {
	first uint64        // index of its first entry
	done  chan struct{} // closed when it has ended
	err   error         // valid once done is closed
}

// allEntries is an index that no log reaches.
const allEntries = math.MaxUint64

var errNotWritten = errors.New("an earlier write of log entries has failed")

// StoreLogs implements raft.LogStore. If Store.Background allows it, it returns before the entries are durable.
func (s *Store) StoreLogs(logs []*raft.Log) error {
	if err := s.await(allEntries); err != nil {
		return err
	}
	if s.Background == nil || !s.Background(logs) {
		return s.write(logs)
	}
	w := &backgroundWrite{first: logs[0].Index, done: make(chan struct{}), err: errNotWritten}
	s.latest.Store(w)
	go func() {
		defer close(w.done) // the watchdog may end this goroutine
		w.err = s.write(logs)
	}()
	return nil
}

// WaitDurable waits until the entries up to index that StoreLogs has accepted are durable. It returns an error if
// they never will be.
func (s *Store) WaitDurable(index uint64) error {
	w := s.latest.Load()
	if w == nil || index < w.first { // a write starts only after the previous one has succeeded
		return nil
	}
	<-w.done
	return w.err
}

// await is like WaitDurable, but also fails the calling operation if the background write failed.
func (s *Store) await(index uint64) error {
	err := s.WaitDurable(index)
	if err != nil {
		s.watchdog.Fail(err)
	}
	return err
}
