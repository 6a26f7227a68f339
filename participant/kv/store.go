package kv

import (
	"context"
	"fmt"
	"log/slog"
	"reflect"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/internal/store"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Options configures a Store. Name and Dir are required.
type Options struct {
	// Name is the participant's name. Open rejects data that have branches prepared under another name.
	Name string
	// Dir is the directory of the data. Open creates it, but not its parent.
	Dir string
	// Work executes the payload of a submitted branch. If nil, such branches vote ABORTED(UNSUPPORTED).
	Work Work
	// NewIncarnation marks the data as restored from a backup. An operator must then accept it.
	NewIncarnation bool
	// Logger receives errors of the disk. The default is slog.Default().
	Logger *slog.Logger
	// Fatal is called once if a write fails or the data are damaged. If it returns, all later calls of the Store fail.
	// The default logs the error and exits with status 1.
	Fatal func(error)

	// These fields are set by tests.
	sync          func(sync func() error) error
	fs            vfs.FS
	memTableBytes uint64
}

// Store is a participant's embedded key-value store. Pass it to participant.Serve. It is safe for concurrent use.
type Store interface {
	resource.Manager
	// KVServer reads committed values outside transactions. participant.Serve also offers these reads to clients.
	pb.KVServer
	// Close fails all lock waits, syncs the queued writes and closes the files. Prepared branches stay prepared.
	Close() error
}

// kvStore implements Store.
type kvStore struct {
	pb.UnimplementedKVServer
	*store.Store

	options     Options
	locks       *lockTable
	syncSeconds prometheus.Histogram
}

// Open opens or creates the store in options.Dir, verifies it, and restores the locks of prepared branches. It fails if
// another Store, in any process, has the directory open.
func Open(ctx context.Context, options Options) (Store, error) {
	if err := fsm.CheckParticipant("Name", options.Name); err != nil {
		return nil, fmt.Errorf("kv: %w", err)
	}
	simulation, _ := ctx.Value(agent.SimulationKey{}).(agent.Simulation)
	options.sync, options.memTableBytes = simulation.Sync, simulation.MemTableBytes
	s, err := open(options)
	if err != nil {
		return nil, err
	}
	return s, nil
}

func open(options Options) (*kvStore, error) {
	kind := "service"
	if reflect.ValueOf(options.Work).Pointer() == reflect.ValueOf(Operations).Pointer() {
		kind = "kv" // the commands send operations to this kind
	}
	if options.Work == nil {
		options.Work = refusePayload
	}
	syncs := prometheus.NewHistogram(store.SecondsOpts("kv_sync_seconds", "Time to write and sync one batch of updates."))
	s := &kvStore{options: options, locks: newLockTable(), syncSeconds: syncs}
	db, err := store.Open(options.Dir, store.Options{
		Kind: kind, Name: options.Name, CheckValue: checkValue, Restore: s.restore,
		NewIncarnation: options.NewIncarnation, Logger: options.Logger, Fatal: options.Fatal,
		Sync: options.sync, SyncSeconds: syncs, MemTableBytes: options.memTableBytes, FS: options.fs,
	})
	if err != nil {
		return nil, fmt.Errorf("kv: %w", err)
	}
	s.Store, s.locks.openSnapshot = db, db.Snapshot
	return s, nil
}

func refusePayload(context.Context, *Tx, participant.Work) ([]byte, error) {
	return nil, resource.Abort(pb.Reason_UNSUPPORTED, "this participant accepts no payloads: its service has not set Options.Work")
}

// restore takes the locks of a record's prepared branch.
func (s *kvStore) restore(id string, r store.Record) {
	if h := r.Entry.Held; h != nil {
		o := newLockOwner(resource.Ref{ID: id, Attempt: h.Attempt, Digest: h.Digest}, h.Priority)
		s.locks.keep(o, r.KV.GetLocks()...)
		s.locks.observe(h.Attempt)
	}
}

func (s *kvStore) Close() error {
	s.locks.close()
	return s.Store.Close()
}

// Collectors returns the store's metrics. The caller adds the participant label, as participant.Serve does.
func (s *kvStore) Collectors() []prometheus.Collector {
	locks := prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Namespace: "concordat", Subsystem: "kv", Name: "locks", Help: "Locks held, one per branch and key.",
	}, func() float64 { return float64(s.locks.size()) })
	return append(s.Store.Collectors("kv"), s.locks.waitSeconds, s.syncSeconds, locks)
}
