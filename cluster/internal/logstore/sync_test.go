package logstore

import (
	"path/filepath"
	"slices"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/concordat-tx/concordat/test/support/syncs"
)

// Raft treats a write as durable once it has returned. bbolt syncs twice for each transaction: its data, then its header.
func TestWritesAreSynced(t *testing.T) {
	for name, tc := range map[string]struct {
		write        func(*Store) error
		transactions int
	}{
		"entry":    {func(s *Store) error { return s.StoreLog(&raft.Log{Index: 2, Term: 1}) }, 1},
		"deletion": {func(s *Store) error { return s.DeleteRange(1, 1) }, 1},
		"term":     {func(s *Store) error { return s.SetUint64([]byte("CurrentTerm"), 2) }, 1},
		"vote":     {func(s *Store) error { return s.Set([]byte(keyVoteCandidate), []byte("n1")) }, 2},
		"test":     {(*Store).TestWrite, 1},
	} {
		t.Run(name, func(t *testing.T) {
			syncs.Want(t, func(dir string) func() error {
				store := storeWithAnEntry(t, dir)
				store.watchdog.Fail = func(error) {}
				return func() error { return tc.write(store) }
			}, slices.Repeat([]string{"raft.db"}, 2*tc.transactions)...)
		})
	}
}

// storeWithAnEntry returns a store whose file has room for the next write. bbolt also syncs when it extends the file.
func storeWithAnEntry(t *testing.T, dir string) *Store {
	store := openStore(t, filepath.Join(dir, "raft.db"), 0)
	must(t, store.StoreLog(&raft.Log{Index: 2, Term: 1, Data: make([]byte, 1<<16)}))
	must(t, store.DeleteRange(2, 2))
	must(t, store.StoreLog(&raft.Log{Index: 1, Term: 1, Type: raft.LogNoop}))
	return store
}

// The previous process may have crashed between a write and its sync. This one must not report such an entry to its peers.
func TestOpenSyncs(t *testing.T) {
	const ofRaftBoltDB = 2 // its transaction that creates the buckets
	syncs.Want(t, func(dir string) func() error {
		previous := storeWithAnEntry(t, dir)
		must(t, previous.Close())
		return func() error {
			store, err := Open(previous.path, 0, previous.watchdog, nil)
			if err != nil {
				return err
			}
			return store.Close()
		}
	}, slices.Repeat([]string{"raft.db"}, ofRaftBoltDB+1)...)
}
