package tcc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/url"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant/internal/server"
	"github.com/concordat-tx/concordat/participant/internal/store"
	"github.com/concordat-tx/concordat/participant/resource"
)

// Options configures a Store. Name, Dir, URL and Secret are required.
type Options struct {
	Name   string // the participant's name, which is part of every key
	Dir    string // the directory of the journal; Open creates it, but not its parent
	URL    string // base URL of the service (--url in errors); /try, /confirm and /cancel are appended
	Secret Secret // signs every call

	// NewIncarnation marks the journal as restored from a backup. An operator must then accept it.
	NewIncarnation bool
	// Logger receives errors of the service and the disk. The default is slog.Default().
	Logger *slog.Logger
	// Fatal is called once if a write fails or the journal is damaged. If it returns, all later calls of the Store fail.
	// The default logs the error and exits with status 1.
	Fatal func(error)

	// These fields are set by tests.
	sync          func(sync func() error) error
	fs            vfs.FS
	memTableBytes uint64
	abandonAfter  time.Duration
}

// Validate returns an error for the first missing or invalid field.
func (o Options) Validate() error {
	if err := fsm.CheckParticipant("Name", o.Name); err != nil {
		return err
	}
	if _, err := checkURL(o.URL); err != nil {
		return fmt.Errorf("URL: %w", err)
	}
	if o.Secret.key == nil {
		return errors.New("Secret: must be set (see NewSecret)")
	}
	return nil
}

// Store is the journal of the calls to one HTTP service. Pass it to participant.Serve. It is safe for concurrent use.
type Store interface {
	resource.Manager
	// Close closes the journal. Prepared branches stay prepared, and other reservations are cancelled after the next Open.
	Close() error
}

// manager implements Store.
type manager struct {
	*store.Store

	options Options
	url     *url.URL
	client  *http.Client
	locks   server.KeyedMutex // excludes the sweeper while a request for the same id runs

	calls       *prometheus.CounterVec
	callSeconds *prometheus.HistogramVec
	syncSeconds prometheus.Histogram

	stop     context.CancelFunc
	sweeping sync.WaitGroup
	mu       sync.Mutex // guards opens
	opens    map[string]*sweepEntry
}

// Open opens or creates the journal in options.Dir. It does not call the service. It fails if another Store, in any
// process, has the directory open.
func Open(_ context.Context, options Options) (Store, error) {
	if err := options.Validate(); err != nil {
		return nil, err
	}
	options.Logger = cmp.Or(options.Logger, slog.Default())
	options.abandonAfter = cmp.Or(options.abandonAfter, abandonAfter)
	u, _ := checkURL(options.URL) // Validate has checked it
	m := &manager{options: options, url: u, client: newClient(), opens: map[string]*sweepEntry{}}
	m.initMetrics()
	db, err := store.Open(options.Dir, store.Options{
		Kind: "http", Name: options.Name, Restore: m.track, Trim: trim,
		CheckValue:     func([]byte) error { return errors.New("this participant keeps no data") },
		NewIncarnation: options.NewIncarnation, Logger: options.Logger, Fatal: options.Fatal,
		Sync: options.sync, SyncSeconds: m.syncSeconds, MemTableBytes: options.memTableBytes, FS: options.fs,
	})
	if err != nil {
		return nil, fmt.Errorf("journal: %w", err)
	}
	lifetime, stop := context.WithCancel(context.Background())
	m.Store = db
	m.stop = stop
	m.sweeping.Go(func() { m.sweep(lifetime) })
	return m, nil
}

func (m *manager) Close() error {
	m.stop()
	m.sweeping.Wait()
	m.client.CloseIdleConnections()
	return m.Store.Close()
}
