package tcc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/url"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant/internal/journalpb"
	"github.com/concordat-tx/concordat/participant/internal/server"
	"github.com/concordat-tx/concordat/participant/internal/store"
	"github.com/concordat-tx/concordat/participant/resource"
)

// Options configures a Store. Name, Dir, URL and Secret are required.
type Options struct {
	Name   string // the participant's name, which is part of every key
	Dir    string // the directory of the journal; Open creates it, but not its parent
	URL    string // base URL of the service; /try, /confirm and /cancel are appended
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
		Kind: "http", Name: options.Name, Restore: m.track,
		CheckValue:     func([]byte) error { return errors.New("this participant keeps no data") },
		NewIncarnation: options.NewIncarnation, Logger: options.Logger, Fatal: options.Fatal,
		Sync: options.sync, SyncSeconds: m.syncSeconds, MemTableBytes: options.memTableBytes, FS: options.fs,
	})
	if err != nil {
		return nil, fmt.Errorf("journal: %w", err)
	}
	lifetime, stop := context.WithCancel(context.Background())
	m.Store, m.stop = db, stop
	m.sweeping.Go(func() { m.sweep(lifetime) })
	return m, nil
}

func (m *manager) Close() error {
	m.stop()
	m.sweeping.Wait()
	m.client.CloseIdleConnections()
	return m.Store.Close()
}

func (m *manager) initMetrics() {
	m.calls = prometheus.NewCounterVec(prometheus.CounterOpts{
		Namespace: "concordat", Subsystem: "http", Name: "calls_total", Help: "Calls to the service, by result.",
	}, []string{"op", "answer"})
	m.callSeconds = prometheus.NewHistogramVec(store.SecondsOpts("http_call_seconds", "Duration of calls to the service, including failed ones."), []string{"op"})
	m.syncSeconds = prometheus.NewHistogram(store.SecondsOpts("http_sync_seconds", "Time to write and sync one batch of the journal."))
	for _, name := range []string{callTry, callConfirm, callCancel} {
		m.callSeconds.WithLabelValues(name)
		for _, a := range []answer{ok, refused, unknown, unsent} {
			m.calls.WithLabelValues(name, string(a))
		}
	}
}

// Collectors returns the manager's metrics. The caller adds the participant label, as participant.Serve does.
func (m *manager) Collectors() []prometheus.Collector {
	open := prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Namespace: "concordat", Subsystem: "http", Name: "open_reservations",
		Help: "Reservations whose try is in flight or that must still be cancelled.",
	}, func() float64 { return float64(m.openCount()) })
	return append(m.Store.Collectors("http"), m.calls, m.callSeconds, m.syncSeconds, open)
}

// record is a copy of a store.Record that an update may change.
type record struct {
	*journalpb.Reservations
	entry resource.JournalEntry
	floor resource.Attempt // of the store, as of the running update; not part of the record
}

type reservation = journalpb.Reservations_Open

// update passes the record of id to change, and stores it if it differs afterwards. When update returns nil, all that
// change has seen and done is durable.
func (m *manager) update(id string, change func(r *record)) error {
	var next store.Record
	return m.UpdateRecord(id, func(tx *store.Tx, stored *store.Record) (save bool, _ error) {
		before := cmp.Or(stored.TCC, &journalpb.Reservations{})
		r := record{proto.CloneOf(before), stored.Entry, tx.Floor()}
		change(&r)
		save = !proto.Equal(r.Reservations, before) || !reflect.DeepEqual(r.entry, stored.Entry)
		next = store.Record{Entry: r.entry, TCC: r.Reservations}
		*stored = next
		return save, nil
	}, func() { m.track(id, next) })
}

// findOpen returns the open reservation of ref, or nil.
func (r *record) findOpen(ref resource.Ref) *reservation {
	for _, o := range r.Open {
		if o.Ref.Decode(ref.ID) == ref {
			return o
		}
	}
	return nil
}

func (r *record) removeOpen(ref resource.Ref) {
	r.Open = slices.DeleteFunc(r.Open, func(o *reservation) bool { return o.Ref.Decode(ref.ID) == ref })
}

// settlement converts the verdict about ref to a Settlement. For a heuristic, it prefers the service's message.
func (r *record) settlement(ref resource.Ref, v resource.SettleVerdict) resource.Settlement {
	i := slices.IndexFunc(r.Heuristics, func(h *journalpb.Reservations_Heuristic) bool { return h.Ref.Decode(ref.ID) == ref })
	if i >= 0 && v.Step == resource.HeuristicFound {
		v.Message = r.Heuristics[i].Message
	}
	return resource.Settlement{Settled: v.Settled, Message: v.Message}
}

func (r *record) addHeuristic(ref resource.Ref, message string) {
	r.Heuristics = append(r.Heuristics, &journalpb.Reservations_Heuristic{Ref: journalpb.NewRef(ref), Message: message})
}
