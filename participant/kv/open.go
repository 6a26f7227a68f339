package kv

import (
	"fmt"
	"time"

	"github.com/concordat-tx/concordat/participant"
	"github.com/concordat-tx/concordat/participant/store"
)

// Open opens or creates the store at path and restores the locks of prepared branches. See store.Open for errors.
func Open(path string, options Options) (*Store, error) {
	s := &Store{options: options.withDefaults(), held: map[string]*branch{}, metrics: newMetrics()}
	s.open = participant.NewOpenBranches(s, maxOpenBranches)
	var err error
	s.db, err = store.Open(path, store.Options{
		Kind: s.options.Kind, Name: options.Name, CheckValue: checkValue,
		NewIncarnation: options.NewIncarnation, Logger: options.Logger, Fatal: options.Fatal,
		Sync: options.Sync, SyncSeconds: s.metrics.sync, MemTableBytes: options.MemTableBytes, FS: options.fs,
	})
	if err != nil {
		return nil, fmt.Errorf("kv: %w", err)
	}
	s.Journal = s.db.Journal()
	s.locks = NewLockTable(s.db.Snapshot)
	s.locks.waitSeconds = s.metrics.lockWait
	if err := s.restore(); err != nil {
		_ = s.db.Close()
		return nil, fmt.Errorf("kv: open %s: %w", path, err)
	}
	return s, nil
}

// restore loads the prepared branches and their locks from the journal.
func (s *Store) restore() error {
	now := time.Now()
	return s.view(func(tx storeTx) error {
		return tx.EachRecord(func(id string, j store.Record) error {
			r, err := decodeRecord(j)
			if err != nil {
				return tx.CorruptRecord(id, err)
			}
			if r.entry.Held == nil {
				return nil
			}
			h := r.entry.Held
			ref := participant.Ref{ID: id, Attempt: h.Attempt, Digest: h.Digest}
			o := NewLockOwner(participant.Work{Ref: ref, Priority: h.Priority})
			s.locks.Restore(o, r.Locks)
			s.locks.observe(h.Attempt)
			s.held[id] = &branch{owner: o, held: participant.PreparedBranch{Ref: ref, Priority: h.Priority, Since: now}}
			return nil
		})
	})
}
