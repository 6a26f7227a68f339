package kv

import (
	"context"
	"fmt"
	"reflect"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/internal/abort"
	"github.com/concordat-tx/concordat/participant/internal/store"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Open opens or creates the store in options.Dir, verifies it, and restores the locks of prepared branches. It fails if
// another Store, in any process, has the directory open.
func Open(ctx context.Context, options Options) (Store, error) {
	if err := fsm.CheckParticipant("Name", options.Name); err != nil {
		return nil, fmt.Errorf("kv: %w", err)
	}
	simulation, _ := ctx.Value(agent.SimulationKey{}).(agent.Simulation)
	options.sync = simulation.Sync
	options.memTableBytes = simulation.MemTableBytes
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
	syncs := prometheus.NewHistogram(store.SecondsOpts("kv_sync_seconds",
		"Time taken to write one batch of updates to the agent's local store and sync it to disk."))
	s := &kvStore{options: options, locks: newLockTable(), syncSeconds: syncs}
	db, err := store.Open(options.Dir, store.Options{
		Kind: kind, Name: options.Name, CheckValue: checkValue, Restore: s.restore,
		NewIncarnation: options.NewIncarnation, Logger: options.Logger, Fatal: options.Fatal,
		Sync: options.sync, SyncSeconds: syncs, MemTableBytes: options.memTableBytes, FS: options.fs,
	})
	if err != nil {
		return nil, fmt.Errorf("kv: %w", err)
	}
	s.Store = db
	s.locks.openSnapshot = db.Snapshot
	return s, nil
}

func refusePayload(context.Context, *Tx, participant.Work) ([]byte, error) {
	return nil, abort.Errorf(pb.Reason_UNSUPPORTED, "this participant accepts no payloads: its service has not set Options.Work")
}

// restore takes the locks of a record's prepared branch.
func (s *kvStore) restore(id string, r store.Record) {
	if h := r.Entry.Held; h != nil {
		o := newLockOwner(resource.Ref{ID: id, Attempt: h.Attempt, Digest: h.Digest}, h.Priority)
		s.locks.keep(o, r.KV.GetLocks()...)
		s.locks.observe(h.Attempt)
	}
}
