package kv

import (
	"log/slog"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/prometheus/client_golang/prometheus"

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

func (s *kvStore) Close() error {
	s.locks.close()
	return s.Store.Close()
}

// Collectors returns the store's metrics. The caller adds the participant label, as participant.Serve does.
func (s *kvStore) Collectors() []prometheus.Collector {
	locks := prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Namespace: "concordat", Subsystem: "kv", Name: "locks",
		Help: "Number of locks held in the key-value store. A key locked by several branches counts once per branch.",
	}, func() float64 { return float64(s.locks.size()) })
	return append(s.Store.Collectors("kv"), s.locks.waitSeconds, s.syncSeconds, locks)
}
