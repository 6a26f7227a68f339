package store

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/bloom"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/participant/resource"
)

// Options configures a Store.
type Options struct {
	// Kind is reported by Identity.
	Kind string
	// Name is the participant's name. If set, Open rejects data with branches prepared under another name.
	Name string
	// Open passes each data value to CheckValue, and each record to Restore. Both are required.
	CheckValue func(value []byte) error
	Restore    func(id string, r Record)
	// Trim, if set, lets the resource manager shorten the record of id after Forget dropped branches from it.
	Trim func(id string, r Record) Record
	// NewIncarnation marks data restored from a backup (P14). An operator must accept the new incarnation.
	NewIncarnation bool
	Logger         *slog.Logger // if nil, slog.Default()
	// Fatal is called once with the ErrCorrupt or ErrWrite that stops the store (P15). If it returns, all
	// later calls fail with that error. The default logs the error and exits with status 1.
	Fatal func(error)
	// Sync, if set, wraps the write and sync of each batch, to delay or fail it. Its errors are fatal.
	Sync          func(sync func() error) error
	SyncSeconds   prometheus.Observer // if set, observes the duration of each sync
	FS            vfs.FS              // if nil, the real file system
	MemTableBytes uint64              // size of Pebble's memtable; if 0, 4 MiB
}

func (o Options) withDefaults() Options {
	o.Logger = cmp.Or(o.Logger, slog.Default())
	if o.Fatal == nil {
		o.Fatal = func(err error) {
			o.Logger.Error("the store has failed", "error", err)
			os.Exit(1)
		}
	}
	if o.Sync == nil {
		o.Sync = func(sync func() error) error { return sync() }
	}
	o.FS = cmp.Or(o.FS, vfs.Default)
	o.MemTableBytes = cmp.Or(o.MemTableBytes, 4<<20)
	return o
}

// Store holds the data and the journal of one participant. It implements resource.Manager except for Prepare, Commit
// and Rollback.
type Store struct {
	Writes, Syncs atomic.Uint64 // the updates and the batches synced since Open

	dir         string
	options     Options
	incarnation string
	disk        disk
	lock        *pebble.Lock
	db          *pebble.DB

	queue   chan *write
	stopped chan struct{} // closed when the committer has ended
	close   func() error  // runs once
	// inUse is read-locked to read db and to send to queue. Close write-locks it and never unlocks it.
	inUse sync.RWMutex

	failOnce sync.Once
	failed   atomic.Pointer[error]

	binding atomic.Pointer[resource.Binding] // the durable binding
	next    resource.Binding                 // the binding as of the current batch; only the committer uses it

	mu   sync.Mutex                         // guards held and records
	held map[string]resource.PreparedBranch // the durably prepared branches, by id
	// records has the id of every record, with its contents or nil. A branch reads its record four times, and Pebble
	// would search all its levels for an absent one.
	records map[string]*Record

	finishedMu    sync.Mutex // guards finishedAfter
	finishedAfter string     // the next Finished starts after this id
}

// Open opens or creates the store in dir and verifies every record. It can return ErrInUse, a file system
// error, or ErrCorrupt, which it also passes to Options.Fatal.
func Open(dir string, options Options) (*Store, error) {
	if dir == "" {
		return nil, errors.New("Options.Dir: must name the directory of the data")
	}
	s := &Store{
		dir: dir, options: options.withDefaults(), queue: make(chan *write, maxQueued), stopped: make(chan struct{}),
		held: map[string]resource.PreparedBranch{}, records: map[string]*Record{},
	}
	s.close = sync.OnceValue(s.stop)
	if err := s.open(); err != nil {
		return nil, s.failIfFatal(errors.Join(fmt.Errorf("open %s: %w", dir, err), s.closeFiles()))
	}
	go s.run()
	return s, nil
}

func (s *Store) open() error {
	fs := s.options.FS
	if _, err := fs.Stat(fs.PathDir(s.dir)); err != nil {
		return err
	}
	if err := fs.MkdirAll(s.dir, 0o700); err != nil {
		return err
	}
	var err error
	if s.lock, err = pebble.LockDirectory(s.dir, fs); err != nil {
		return fmt.Errorf("%w (%w)", ErrInUse, err)
	}
	s.disk = disk{FS: fs, store: s}
	if err := s.disk.openMarks(s.dir); err != nil {
		return err
	}
	if err := s.openPebble(); err != nil {
		return err
	}
	return s.load()
}

func (s *Store) openPebble() (err error) {
	o := &pebble.Options{
		FS: &s.disk, Lock: s.lock, Logger: logger{s}, CacheSize: 16 << 20, MemTableSize: s.options.MemTableBytes, MaxManifestFileSize: 1 << 20,
		// Pebble upgrades a directory to this format when it opens it, and a release that predates the format can no longer
		// read that directory.
		FormatMajorVersion: pebble.FormatValueSeparation,
		EventListener: &pebble.EventListener{
			BackgroundError: s.Fail,
			DataCorruption: func(i pebble.DataCorruptionInfo) {
				_ = s.failIfFatal(corruptError(i.Path, i.Details.Error()))
			},
		},
	}
	// Every flush spans data and journal, so each compaction rewrites most of the next level. Compact rarely.
	o.L0CompactionThreshold = 12
	o.L0StopWritesThreshold = 24
	if o.MemTableSize < 1<<20 { // tiny tables, as in tests, are cheap to compact
		o.L0CompactionThreshold = 2
	}
	o.Levels[0].IndexBlockSize = 1 << 20 // a single index block per table makes reads cheaper
	// Compression costs more than it saves here.
	o.Levels[0].Compression = func() *sstable.CompressionProfile { return sstable.NoCompression }
	o.Levels[0].FilterPolicy = bloom.FilterPolicy(10)
	s.db, err = pebble.Open(s.dir, o)
	if errno, ok := errors.AsType[syscall.Errno](err); err == nil || ok && errno != syscall.ENOENT { // not corruption, but for example EACCES or ENOSPC
		return err
	}
	return s.readError(err)
}

// Bytes returns the size of the store on disk, or 0 after Close.
func (s *Store) Bytes() int64 {
	if !s.inUse.TryRLock() {
		return 0
	}
	defer s.inUse.RUnlock()
	return int64(s.db.Metrics().DiskSpaceUsage())
}

// SecondsOpts returns the options of a histogram of durations from 0.1 ms to 13 s.
func SecondsOpts(name, help string) prometheus.HistogramOpts {
	return prometheus.HistogramOpts{
		Namespace: "concordat", Name: name, Help: help, Buckets: prometheus.ExponentialBuckets(0.0001, 2, 18),
		NativeHistogramBucketFactor: 1.1, NativeHistogramMaxBucketNumber: 160, NativeHistogramMinResetDuration: time.Hour,
	}
}

// Collectors returns Writes, Syncs and Bytes as metrics of the given subsystem.
func (s *Store) Collectors(subsystem string) []prometheus.Collector {
	opts := func(name, help string) prometheus.CounterOpts {
		return prometheus.CounterOpts{Namespace: "concordat", Subsystem: subsystem, Name: name, Help: help}
	}
	return []prometheus.Collector{
		prometheus.NewCounterFunc(opts("writes_total",
			"Number of durable updates to the agent's local store, such as recording a vote or a commit."),
			func() float64 { return float64(s.Writes.Load()) }),
		prometheus.NewCounterFunc(opts("syncs_total",
			"Number of times the agent synced its local store to disk. Each sync covers a batch of updates."),
			func() float64 { return float64(s.Syncs.Load()) }),
		prometheus.NewGaugeFunc(prometheus.GaugeOpts(opts("file_bytes", "Size of the agent's local store on disk.")),
			func() float64 { return float64(s.Bytes()) }),
	}
}

// Close waits for open snapshots, syncs the queued updates and closes the store.
func (s *Store) Close() error { return s.close() }

func (s *Store) stop() error {
	s.inUse.Lock()
	close(s.queue)
	<-s.stopped
	if err := s.closeFiles(); err != nil {
		return fmt.Errorf("close %s: %w", s.dir, err)
	}
	return nil
}

func (s *Store) closeFiles() (err error) {
	if s.db != nil {
		err = s.db.Close()
	}
	if s.disk.marks != nil {
		err = errors.Join(err, s.disk.marks.Close())
	}
	if s.lock != nil {
		err = errors.Join(err, s.lock.Close())
	}
	return err
}
