package logstore

import (
	"errors"
	"path/filepath"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"

	"github.com/hashicorp/raft"
)

// stallSecondEntry returns a store with one durable entry. It writes the second in the background, and that write
// ends with the error that result receives.
func stallSecondEntry(t *testing.T) (store *Store, result chan error) {
	store = openStore(t, filepath.Join(t.TempDir(), "raft.db"), 0)
	result = make(chan error)
	must(t, store.StoreLog(&raft.Log{Index: 1}))
	var stalled atomic.Bool
	store.watchdog.Hook = func(_, _ string, call func() error) error {
		if stalled.CompareAndSwap(false, true) {
			if err := <-result; err != nil {
				return err
			}
		}
		return call()
	}
	store.Background = func(logs []*raft.Log) bool { return logs[0].Index == 2 }
	must(t, store.StoreLog(&raft.Log{Index: 2}))
	synctest.Wait()
	return store, result
}

// No operation overtakes a background write, or succeeds after that has failed.
func TestOperationsWaitForTheBackgroundWrite(t *testing.T) {
	for name, operation := range map[string]func(*Store) error{
		"WaitDurable": func(s *Store) error { return s.WaitDurable(2) },
		"GetLog":      func(s *Store) error { return s.GetLog(2, new(raft.Log)) },
		"LastIndex":   func(s *Store) error { _, err := s.LastIndex(); return err },
		"StoreLog":    func(s *Store) error { return s.StoreLog(&raft.Log{Index: 3}) },
		"DeleteRange": func(s *Store) error { return s.DeleteRange(2, 2) },
		"term":        func(s *Store) error { return s.SetUint64([]byte("CurrentTerm"), 2) },
		"vote":        func(s *Store) error { return s.Set([]byte(keyVoteCandidate), []byte("n2")) },
		"Close":       (*Store).Close,
	} {
		for _, failure := range []error{nil, syscall.ENOSPC} {
			synctest.Test(t, func(t *testing.T) {
				store, result := stallSecondEntry(t)
				store.watchdog.Fail = func(error) {}
				done := make(chan error, 1)
				go func() { done <- operation(store) }()
				if synctest.Wait(); len(done) > 0 {
					t.Errorf("%s does not wait", name)
				}
				result <- failure
				if err := <-done; !errors.Is(err, failure) && name != "Close" {
					t.Errorf("%s: %v after a write that ended with %v", name, err, failure)
				}
			})
		}
	}
}

// A follower that catches up does not wait for the leader's newest entry.
func TestOlderEntriesDoNotWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store, result := stallSecondEntry(t)
		defer close(result)
		_, err := store.FirstIndex()
		must(t, errors.Join(err, store.GetLog(1, new(raft.Log)), store.WaitDurable(1)))
	})
}
