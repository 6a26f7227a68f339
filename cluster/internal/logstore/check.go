package logstore

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"github.com/prometheus/client_golang/prometheus"
	"go.etcd.io/bbolt"
	bolterrors "go.etcd.io/bbolt/errors"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/fsm"
)

const (
	// lockTimeout is short: this process has locked the directory, so only an external tool can hold the file.
	lockTimeout = time.Second
	// readAheadBytes limits how much of the file is prefetched.
	readAheadBytes = 256 << 20
)

// Open verifies and opens the file, or creates it. snapshotIndex is the index of the newest snapshot. syncTime
// observes the duration of each log write, in seconds.
func Open(path string, snapshotIndex uint64, watchdog *Watchdog, syncTime prometheus.Observer) (*Store, error) {
	if err := check(path); err != nil {
		return nil, err
	}
	// Rebuild the freelist at startup instead of writing it, possibly large, with every entry.
	bolt, err := openBolt(path, bbolt.Options{NoFreelistSync: true, FreelistType: bbolt.FreelistMapType})
	if err != nil {
		return nil, openError(path, err)
	}
	// Sync first: the previous process may have crashed before syncing data that this one will report to peers.
	if err := Catch(func() error { return errors.Join(bolt.Sync(), dropStale(bolt, snapshotIndex)) }); err != nil {
		return nil, openError(path, errors.Join(err, bolt.Close()))
	}
	return &Store{bolt: bolt, path: path, watchdog: watchdog, syncTime: syncTime}, nil
}

func openBolt(path string, options bbolt.Options) (store *raftboltdb.BoltStore, err error) {
	options.Timeout = lockTimeout
	err = Catch(func() (err error) {
		store, err = raftboltdb.New(raftboltdb.Options{Path: path, BoltOptions: &options, MsgpackUseNewTimeFormat: true})
		return err
	})
	return store, err
}

func openError(path string, err error) error {
	if errors.Is(err, bolterrors.ErrTimeout) {
		return fmt.Errorf("%s is open in another process", path)
	}
	return fmt.Errorf("open %s: %w", path, err)
}

// check reads an existing file completely, so that damage causes a clear error now instead of a panic later.
func check(path string) error {
	info, err := os.Stat(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("open the log: %w", err)
	}
	readAhead(path)
	if err := checkSize(path, info.Size()); err != nil {
		return err
	}
	store, err := openBolt(path, bbolt.Options{ReadOnly: true})
	if err != nil {
		return openError(path, err)
	}
	if err = Catch(func() error { return checkEntries(store) }); err != nil {
		err = fmt.Errorf("%s: %w; %w", path, err, datadir.ErrReplace)
	}
	return errors.Join(err, Catch(store.Close))
}

// readAhead loads the file into the page cache. bbolt reads single pages in random order, which took 18 s on a
// busy disk after a reboot. Errors are ignored here, because check encounters them again.
func readAhead(path string) {
	if f, err := os.Open(path); err == nil {
		_, _ = io.CopyN(io.Discard, f, readAheadBytes)
		_ = f.Close()
	}
}

// checkSize compares the file's size with its header. bbolt would map a truncated file and fault on access.
func checkSize(path string, size int64) error {
	if size == 0 {
		return fmt.Errorf("%s is empty: it was truncated; %w", path, datadir.ErrReplace)
	}
	var want int64
	err := Catch(func() error {
		db, err := bbolt.Open(path, 0o600, &bbolt.Options{Timeout: lockTimeout, ReadOnly: true})
		if err != nil {
			return err
		}
		return errors.Join(db.View(func(tx *bbolt.Tx) error { want = tx.Size(); return nil }), db.Close())
	})
	if err != nil {
		return openError(path, err)
	}
	if size < want {
		return fmt.Errorf("%s is %d bytes long and should be at least %d: it was truncated; %w", path, size, want, datadir.ErrReplace)
	}
	return nil
}

// dropStale deletes entries that an installed snapshot has replaced; they may never have been committed. Raft
// deletes them after the install (see IsMonotonic), but the process can crash in between.
func dropStale(store *raftboltdb.BoltStore, snapshotIndex uint64) error {
	first, last, err := bounds(store)
	if err != nil || first == 0 || last >= snapshotIndex {
		return err
	}
	if err := store.DeleteRange(first, last); err != nil {
		return fmt.Errorf("delete the entries up to %d, which snapshot %d has replaced: %w", last, snapshotIndex, err)
	}
	return nil
}

// bounds returns the first and last index, or zeros if the log is empty.
func bounds(store *raftboltdb.BoltStore) (first, last uint64, err error) {
	first, firstErr := store.FirstIndex()
	last, lastErr := store.LastIndex()
	return first, last, errors.Join(firstErr, lastErr)
}

// checkEntries verifies that the log has no gaps and that all commands match their checksums. Raft replays only
// the entries known to be committed, so it would notice damage in later entries much later.
func checkEntries(store *raftboltdb.BoltStore) error {
	first, last, err := bounds(store)
	if err != nil {
		return err
	}
	for index := first; index <= last && last > 0; index++ {
		var log raft.Log
		err := Catch(func() error { return store.GetLog(index, &log) })
		if err == nil && log.Index != index {
			err = fmt.Errorf("%w: it has index %d", errDamaged, log.Index)
		}
		if err == nil && log.Type == raft.LogCommand {
			err = fsm.CheckEntry(log.Data)
		}
		if err != nil {
			return fmt.Errorf("log entry %d: %w", index, err)
		}
	}
	return nil
}
