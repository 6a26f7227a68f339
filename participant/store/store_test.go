package store

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/go-hclog"
)

const dir = "/data/store"

// testOptions returns options that accept any value.
func testOptions(fs vfs.FS) Options {
	return Options{
		Kind: "test", FS: fs, MemTableBytes: 16 << 10, Logger: hclog.NewNullLogger(), Fatal: func(error) {},
		CheckValue: func([]byte) error { return nil },
	}
}

// initDisk creates the store's parent directory on fs.
func initDisk(t *testing.T, fs *vfs.MemFS) *vfs.MemFS {
	t.Helper()
	root, err := fs.OpenDir("/")
	if err = errors.Join(err, fs.MkdirAll("/data", 0o700)); err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(root.Sync(), root.Close()); err != nil {
		t.Fatal(err)
	}
	return fs
}

func mustOpen(t *testing.T, o Options) *Store {
	t.Helper()
	s, err := Open(dir, o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.Close() }) // Close fails after a fatal error
	return s
}

func mustClose(t *testing.T, s *Store) {
	t.Helper()
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
}

// put stores records in one batch: "a=1" is record a with the tail 1, "a" drops it.
func put(s *Store, records ...string) error {
	return s.Update(func(tx *Tx) error {
		for _, r := range records {
			id, tail, _ := strings.Cut(r, "=")
			if err := tx.PutRecord(id, Record{Tail: []byte(tail)}); err != nil {
				return err
			}
		}
		return nil
	}, nil)
}

func mustPut(t *testing.T, s *Store, records ...string) {
	t.Helper()
	if err := put(s, records...); err != nil {
		t.Fatal(err)
	}
}

// contents returns all records in the format of put.
func contents(t *testing.T, s *Store) string {
	t.Helper()
	var all []string
	err := s.View(func(tx *Tx) error {
		return tx.EachRecord(func(id string, r Record) error {
			all = append(all, id+"="+string(r.Tail))
			return nil
		})
	})
	if err != nil {
		t.Fatal(err)
	}
	return strings.Join(all, " ")
}

// gate blocks syncs until pass is closed.
type gate struct{ reached, pass chan struct{} }

func newGate() *gate { return &gate{make(chan struct{}, 10), make(chan struct{})} }

func (g *gate) sync(sync func() error) error {
	g.reached <- struct{}{}
	<-g.pass
	return sync()
}

// updateInOneBatch queues changes during a blocked sync and returns their results.
func updateInOneBatch(t *testing.T, s *Store, g *gate, changes ...func(*Tx) error) (results []error) {
	t.Helper()
	first := make(chan error, 1)
	go func() { first <- put(s, "first=1") }()
	<-g.reached
	all := make([]chan error, len(changes))
	for i, change := range changes {
		all[i] = make(chan error, 1)
		go func() { all[i] <- s.Update(change, nil) }()
		for deadline := time.Now().Add(time.Minute); ; time.Sleep(time.Millisecond) {
			s.mu.Lock()
			n := len(s.queue)
			s.mu.Unlock()
			if n == i+1 {
				break
			} else if time.Now().After(deadline) {
				t.Fatal("the change is not queued")
			}
		}
	}
	close(g.pass)
	if err := <-first; err != nil {
		t.Fatal(err)
	}
	for _, c := range all {
		results = append(results, <-c)
	}
	return results
}

// Updates that arrive during a sync share the next one. Each sees the earlier ones, and each fails independently.
func TestGroupCommit(t *testing.T) {
	g := newGate()
	o := testOptions(initDisk(t, vfs.NewMem()))
	o.Sync = g.sync
	s := mustOpen(t, o)
	failed := errors.New("update failed")
	results := updateInOneBatch(t, s, g,
		func(tx *Tx) error { return tx.PutRecord("a", Record{Tail: []byte("1")}) },
		func(*Tx) error { return failed },
		func(tx *Tx) error {
			r, err := tx.Record("a")
			return errors.Join(err, tx.PutRecord("b", Record{Tail: append(r.Tail, '2')}))
		})
	if results[0] != nil || !errors.Is(results[1], failed) || results[2] != nil {
		t.Errorf("results %v", results)
	}
	if got, want := contents(t, s), "a=1 b=12 first=1"; got != want {
		t.Errorf("%s, want %s", got, want)
	}
	if s.Writes() != 4 || s.Syncs() != 2 {
		t.Errorf("%d changes in %d syncs, want 4 in 2", s.Writes(), s.Syncs())
	}
}

func TestClosedStore(t *testing.T) {
	s := mustOpen(t, testOptions(initDisk(t, vfs.NewMem())))
	v, err := s.Snapshot()
	if err != nil {
		t.Fatal(err)
	}
	done := make(chan error, 1)
	go func() { done <- s.Close() }()
	for { // until Close waits for the snapshot
		if other, err := s.Snapshot(); errors.Is(err, ErrClosed) {
			break
		} else if err != nil {
			t.Fatal(err)
		} else {
			other.Close()
		}
	}
	if err := v.View(func(tx *Tx) error { _, err := tx.Get("k"); return err }); err != nil {
		t.Errorf("a snapshot that was open: %v", err)
	}
	if err := <-done; err != nil {
		t.Error(err)
	}
	if err := put(s, "a=1"); !errors.Is(err, ErrClosed) {
		t.Errorf("put after Close: %v", err)
	}
	if n := s.Bytes(); n != 0 {
		t.Errorf("%d bytes after Close", n)
	}
}

func TestStoreInUse(t *testing.T) {
	o := testOptions(initDisk(t, vfs.NewMem()))
	s := mustOpen(t, o)
	if _, err := Open(dir, o); !errors.Is(err, ErrInUse) {
		t.Errorf("got %v", err)
	}
	mustPut(t, s, "a=1")
	mustClose(t, s)
	if got := contents(t, mustOpen(t, o)); got != "a=1" {
		t.Errorf("after Close: %s", got)
	}
}
