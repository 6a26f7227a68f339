package store

import (
	"errors"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/concordat-tx/concordat/participant/internal/journalpb"
)

const dir = "/data/store"

// testOptions returns options that accept any value.
func testOptions(fs vfs.FS) Options {
	return Options{
		Kind: "test", FS: fs, MemTableBytes: 16 << 10, Logger: slog.New(slog.DiscardHandler), Fatal: func(error) {},
		CheckValue: func([]byte) error { return nil }, Restore: func(string, Record) {},
	}
}

// initDisk creates the store's parent directory on fs.
func initDisk(t *testing.T, fs *vfs.MemFS) *vfs.MemFS {
	t.Helper()
	root, err := fs.OpenDir("/")
	must(t, err)
	must(t, errors.Join(fs.MkdirAll("/data", 0o700), root.Sync(), root.Close()))
	return fs
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func mustOpen(t *testing.T, o Options) *Store {
	t.Helper()
	s, err := Open(dir, o)
	must(t, err)
	t.Cleanup(func() { _ = s.Close() }) // Close fails after a fatal error
	return s
}

// put stores records in one batch: "a=1" is record a with the reservation key 1, "a" drops it.
func put(s *Store, records ...string) error {
	return s.update(func(tx *Tx) error {
		for _, r := range records {
			var record Record
			id, key, keep := strings.Cut(r, "=")
			if keep {
				record.TCC = &journalpb.Reservations{Key: key}
			}
			if err := tx.putRecord(id, record); err != nil {
				return err
			}
		}
		return nil
	}, func() {})
}

// contents returns all records in the format of put.
func contents(t *testing.T, s *Store) string {
	t.Helper()
	var all []string
	err := s.View(func(tx *Tx) error {
		return tx.EachRecord(func(id string, r Record) error {
			all = append(all, id+"="+r.TCC.GetKey())
			return nil
		})
	})
	must(t, err)
	return strings.Join(all, " ")
}

// Updates that arrive during a sync share the next one. Each sees the earlier ones, and each fails independently.
func TestGroupCommit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := testOptions(initDisk(t, vfs.NewMem()))
		gate := make(chan struct{})
		o.Sync = func(sync func() error) error { <-gate; return sync() }
		s := mustOpen(t, o)
		failed := errors.New("update failed")
		var updates sync.WaitGroup
		queue := func(want error, update func(*Tx) error) {
			updates.Go(func() {
				if err := s.update(update, func() {}); !errors.Is(err, want) {
					t.Errorf("got %v, want %v", err, want)
				}
			})
			synctest.Wait()
		}
		queue(nil, func(tx *Tx) error { return tx.putRecord("first", Record{TCC: &journalpb.Reservations{Key: "1"}}) })
		queue(nil, func(tx *Tx) error { return tx.putRecord("a", Record{TCC: &journalpb.Reservations{Key: "1"}}) })
		queue(failed, func(*Tx) error { return failed })
		queue(nil, func(tx *Tx) error {
			r, err := tx.Record("a")
			return errors.Join(err, tx.putRecord("b", Record{TCC: &journalpb.Reservations{Key: r.TCC.GetKey() + "2"}}))
		})
		close(gate)
		updates.Wait()
		if got, want := contents(t, s), "a=1 b=12 first=1"; got != want || s.Writes.Load() != 4 || s.Syncs.Load() != 2 {
			t.Errorf("%s after %d updates in %d syncs, want %s after 4 in 2", got, s.Writes.Load(), s.Syncs.Load(), want)
		}
	})
}

func TestClosedStore(t *testing.T) {
	s := mustOpen(t, testOptions(initDisk(t, vfs.NewMem())))
	view := s.Snapshot()
	done := make(chan error, 1)
	go func() { done <- s.Close() }()
	for !errors.Is(s.View(func(*Tx) error { return nil }), ErrClosed) { // until Close waits for the snapshot
		time.Sleep(time.Millisecond)
	}
	if err := view(func(tx *Tx) error { _, err := tx.Get("k"); return err }); err != nil {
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
	must(t, put(s, "a=1"))
	must(t, s.Close())
	if got := contents(t, mustOpen(t, o)); got != "a=1" {
		t.Errorf("after Close: %s", got)
	}
}

// An update of Pebble must not change the format, or a directory would not open after a downgrade.
func TestPebbleFormatIsPinned(t *testing.T) {
	s := mustOpen(t, testOptions(initDisk(t, vfs.NewMem())))
	if format := s.db.FormatMajorVersion(); format != 24 {
		t.Errorf("the store has Pebble's format %d. Earlier releases write 24, and may not read a newer one", format)
	}
}
