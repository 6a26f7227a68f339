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
	// lockTimeout is short: the data directory is locked for this process, so a locked
	// file is open in some other tool.
	lockTimeout = time.Second
	// readAheadBytes bounds what readAhead reads.
	readAheadBytes = 256 << 20
)

// Open checks the file and opens it, or creates it. snapshotIndex is the index of the
// newest snapshot; syncTime takes how long writes of entries last.
func Open(path string, snapshotIndex uint64, watchdog *Watchdog, syncTime prometheus.Observer) (*Store, error) {
	bolt, err := open(path, snapshotIndex)
	if err != nil {
		return nil, err
	}
	return &Store{bolt: bolt, path: path, watchdog: watchdog, syncTime: syncTime}, nil
}

func open(path string, snapshotIndex uint64) (*raftboltdb.BoltStore, error) {
	if err := check(path); err != nil {
		return nil, err
	}
	var store *raftboltdb.BoltStore
	err := Catch(func() (err error) {
		store, err = raftboltdb.New(raftboltdb.Options{
			Path: path,
			BoltOptions: &bbolt.Options{
				Timeout: lockTimeout,
				// The list of free pages is rebuilt at the start instead of being
				// rewritten with every entry after the file once was large.
				NoFreelistSync: true,
				FreelistType:   bbolt.FreelistMapType,
			},
			MsgpackUseNewTimeFormat: true,
		})
		return err
	})
	if err == nil {
		// The process may have ended before the sync of what is read now, and from
		// now on others are told of it.
		if err = Catch(func() error { return errors.Join(store.Sync(), dropStale(store, snapshotIndex)) }); err != nil {
			err = errors.Join(err, store.Close())
		}
	}
	if err != nil {
		return nil, openError(path, err)
	}
	return store, nil
}

func openError(path string, err error) error {
	if errors.Is(err, bolterrors.ErrTimeout) {
		return fmt.Errorf("%s is open in another process", path)
	}
	return fmt.Errorf("open %s: %w", path, err)
}

// check reads a whole existing file, so that damage is met here, where it can be
// named, and not on some goroutine of a library later.
func check(path string) error {
	if _, err := os.Stat(path); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	readAhead(path)
	if err := checkSize(path); err != nil {
		return err
	}
	var store *raftboltdb.BoltStore
	err := Catch(func() (err error) {
		store, err = raftboltdb.New(raftboltdb.Options{Path: path, BoltOptions: &bbolt.Options{Timeout: lockTimeout, ReadOnly: true}})
		return err
	})
	if err != nil {
		return openError(path, err)
	}
	err = Catch(func() error { return checkEntries(store) })
	if err != nil {
		err = fmt.Errorf("%s: %w; %s", path, err, datadir.ReplaceProcedure)
	}
	return errors.Join(err, Catch(store.Close))
}

// readAhead reads the file into the system's cache. bbolt reads one page at a time, in
// no order: after the restart of a machine with a busy disk, 18 s were seen for it.
// What fails here fails again when the file is checked.
func readAhead(path string) {
	if f, err := os.Open(path); err == nil {
		_, _ = io.CopyN(io.Discard, f, readAheadBytes)
		_ = f.Close()
	}
}

// checkSize compares the file with what its own header says. A file that was cut
// short is mapped without complaint and faults when it is read.
func checkSize(path string) error {
	info, err := os.Stat(path)
	if err != nil {
		return fmt.Errorf("open the log: %w", err)
	}
	if info.Size() == 0 {
		return fmt.Errorf("%s is empty: it was cut short; %s", path, datadir.ReplaceProcedure)
	}
	var want int64
	err = Catch(func() error {
		db, err := bbolt.Open(path, 0o600, &bbolt.Options{Timeout: lockTimeout, ReadOnly: true})
		if err != nil {
			return err //nolint:wrapcheck // openError does
		}
		return errors.Join(db.View(func(tx *bbolt.Tx) error { want = tx.Size(); return nil }), db.Close())
	})
	if err != nil {
		return openError(path, err)
	}
	if info.Size() < want {
		return fmt.Errorf("%s is %d bytes long and should be at least %d: it was cut short; %s", path, info.Size(), want, datadir.ReplaceProcedure)
	}
	return nil
}

// dropStale deletes what an installed snapshot has replaced. A node that was sent
// one may have older entries that no majority ever had; Raft deletes them behind
// the snapshot (IsMonotonic), unless the process dies in between.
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

// bounds are the first and the last entry; 0 if there is none.
func bounds(store *raftboltdb.BoltStore) (first, last uint64, err error) {
	if first, err = store.FirstIndex(); err != nil {
		return 0, 0, fmt.Errorf("first index: %w", err)
	}
	if last, err = store.LastIndex(); err != nil {
		return 0, 0, fmt.Errorf("last index: %w", err)
	}
	return first, last, nil
}

// checkEntries reads every entry: the log must be readable and without a gap,
// and our own entries must be what was written. A follower's log is replayed
// only as far as it is known to be committed, so a bit that flipped further on
// would otherwise be noticed much later.
func checkEntries(store *raftboltdb.BoltStore) error {
	first, last, err := bounds(store)
	if err != nil {
		return err
	}
	for index := first; index <= last && last > 0; index++ {
		if err := Catch(func() error { return checkEntry(store, index) }); err != nil {
			return fmt.Errorf("log entry %d: %w", index, err)
		}
	}
	return nil
}

func checkEntry(store *raftboltdb.BoltStore, index uint64) error {
	var log raft.Log
	if err := store.GetLog(index, &log); err != nil {
		return err //nolint:wrapcheck // checkEntries does
	}
	if log.Index != index {
		return fmt.Errorf("%w: it says that it is entry %d", errDamaged, log.Index)
	}
	if log.Type == raft.LogCommand {
		return fsm.CheckEntry(log.Data) //nolint:wrapcheck // checkEntries does
	}
	return nil
}
