package logstore

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"github.com/prometheus/client_golang/prometheus"
)

func openStore(t testing.TB, path string, snapshotIndex uint64) *Store {
	t.Helper()
	watchdog := &Watchdog{Deadline: time.Minute, Fail: func(err error) { t.Errorf("failed: %v", err) }}
	store, err := Open(path, snapshotIndex, watchdog, prometheus.NewHistogram(prometheus.HistogramOpts{}))
	must(t, err)
	t.Cleanup(func() { _ = store.Close() })
	return store
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestNotFoundIsNotFatal(t *testing.T) {
	path := filepath.Join(t.TempDir(), "raft.db")
	store := openStore(t, path, 0)
	for index := range uint64(9) {
		must(t, store.StoreLog(&raft.Log{Index: index + 1, Term: 1, Type: raft.LogNoop}))
	}
	must(t, errors.Join(store.DeleteRange(1, 3), store.DeleteRange(8, 9), store.StoreLog(&raft.Log{Index: 8, Term: 2, Type: raft.LogNoop})))
	for range 2 {
		for index := range uint64(10) {
			var log raft.Log
			err := store.GetLog(index, &log)
			if index >= 4 && index <= 8 {
				if err != nil || log.Index != index || (log.Term == 2) != (index == 8) {
					t.Errorf("entry %d: %+v, %v", index, log, err)
				}
			} else if err != raft.ErrLogNotFound { //nolint:errorlint // Raft compares
				t.Errorf("entry %d: %v", index, err)
			}
		}
		// Raft compares this error's text.
		if _, err := store.GetUint64([]byte("CurrentTerm")); !errors.Is(err, raftboltdb.ErrKeyNotFound) || err.Error() != "not found" {
			t.Errorf("GetUint64: %v", err)
		}
		must(t, store.Close())
		store = openStore(t, path, 0)
	}
}

func TestCatch(t *testing.T) {
	for _, p := range []any{"page 7: bad", errors.New("x"), fmt.Errorf("y")} {
		if err := Catch(func() error { panic(p) }); !errors.Is(err, errDamaged) {
			t.Errorf("%v: %v", p, err)
		}
	}
}

// Open drops the entries that an installed snapshot has replaced, and no others.
func TestStaleEntriesAreDropped(t *testing.T) {
	for name, tc := range map[string]struct {
		have                []uint64
		snapshot            uint64
		wantFirst, wantLast uint64
	}{
		"ordinary":                   {[]uint64{5, 6, 7, 8, 9}, 7, 5, 9},
		"no snapshot":                {[]uint64{1, 2, 3}, 0, 1, 3},
		"crash after an install":     {[]uint64{1, 2, 3}, 20, 0, 0},
		"all after the snapshot":     {[]uint64{21, 22}, 20, 21, 22},
		"empty log":                  {nil, 20, 0, 0},
		"exactly up to the snapshot": {[]uint64{18, 19, 20}, 20, 18, 20},
	} {
		t.Run(name, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "raft.db")
			store := openStore(t, path, 0)
			for _, index := range tc.have {
				must(t, store.StoreLog(&raft.Log{Index: index, Term: 1, Type: raft.LogNoop}))
			}
			must(t, store.Close())
			store = openStore(t, path, tc.snapshot)
			first, err1 := store.FirstIndex()
			last, err2 := store.LastIndex()
			if first != tc.wantFirst || last != tc.wantLast || err1 != nil || err2 != nil {
				t.Errorf("%d to %d, want %d to %d (%v, %v)", first, last, tc.wantFirst, tc.wantLast, err1, err2)
			}
		})
	}
}

func TestGapIsRefused(t *testing.T) {
	path := filepath.Join(t.TempDir(), "raft.db")
	store := openStore(t, path, 0)
	must(t, store.StoreLogs([]*raft.Log{{Index: 1, Type: raft.LogNoop}, {Index: 3, Type: raft.LogNoop}}))
	must(t, store.Close())
	if err := check(path); err == nil || !strings.Contains(err.Error(), "log entry 2") {
		t.Error(err)
	}
}

// TestDamagedPages corrupts each page in turn. check must not crash, and its errors must name the file.
func TestDamagedPages(t *testing.T) {
	path := filepath.Join(t.TempDir(), "raft.db")
	store := openStore(t, path, 0)
	for i := range uint64(30) {
		must(t, store.StoreLog(&raft.Log{Index: i + 1, Term: 1, Type: raft.LogNoop, Data: make([]byte, 200)}))
	}
	must(t, store.Close())
	good, err := os.ReadFile(path)
	must(t, err)
	refused := 0
	for page := range min(len(good)/4096, 24) {
		bad := bytes.Clone(good)
		for i := page * 4096; i < (page+1)*4096; i++ {
			bad[i] = 0xA5
		}
		must(t, os.WriteFile(path, bad, 0o600))
		err := check(path)
		if err == nil {
			continue // a free page, or the older header
		}
		refused++
		if !strings.Contains(err.Error(), path) {
			t.Errorf("page %d: error does not name the file: %v", page, err)
		}
	}
	if refused == 0 {
		t.Error("no damage was noticed")
	}
}

// A failed write never returns to Raft. The test makes writes fail by closing the store.
func TestFailedWriteDoesNotReturn(t *testing.T) {
	store := openStore(t, filepath.Join(t.TempDir(), "raft.db"), 0)
	must(t, store.Close())
	failed := make(chan error, 1)
	store.watchdog.Fail = func(err error) { failed <- err; runtime.Goexit() }
	for operation, write := range map[string]func() error{
		"write log entries":  func() error { return store.StoreLog(&raft.Log{Index: 2, Term: 1}) },
		"delete log entries": func() error { return store.DeleteRange(1, 1) },
		"write CurrentTerm":  func() error { return store.SetUint64([]byte("CurrentTerm"), 3) },
		"write LastVoteCand": func() error { return store.Set([]byte("LastVoteCand"), []byte("n1")) },
	} {
		ended := make(chan struct{})
		returned := false
		go func() {
			defer close(ended)
			_ = write()
			returned = true
		}()
		<-ended
		if returned {
			t.Fatalf("%s returned", operation)
		}
		if err := <-failed; !strings.Contains(err.Error(), store.path+": "+operation) {
			t.Errorf("%s: error %q does not name the file and operation", operation, err)
		}
	}
}
