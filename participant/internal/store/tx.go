package store

import (
	"errors"
	"fmt"

	"github.com/cockroachdb/pebble/v2"
)

// The first byte of a stored key selects its key space.
const (
	spaceData    = 'd' // the resource manager's
	spaceJournal = 'j'
	spaceMeta    = 'm'
)

// Tx reads the store and, within an update, writes to it.
type Tx struct {
	store  *Store
	reader pebble.Reader
	batch  *pebble.Batch // nil if read-only
}

// storedKey prefixes key with its space. It never shortens the key, so keys cannot collide (P16).
func storedKey(space byte, key string) []byte {
	return append(append(make([]byte, 0, 1+len(key)), space), key...)
}

// Get returns the value of a key; nil if there is none.
func (tx *Tx) Get(key string) ([]byte, error) { return tx.get(spaceData, key) }

// Set sets the value of a key, or removes the key if value is empty. It is valid only within an update.
func (tx *Tx) Set(key string, value []byte) error { return tx.set(spaceData, key, value) }

// Scan calls f for each key >= from, in order, until f returns false or an error. f must not retain value.
func (tx *Tx) Scan(from string, f func(key string, value []byte) (more bool, err error)) error {
	return tx.scan(spaceData, from, f)
}

func (tx *Tx) get(space byte, key string) ([]byte, error) {
	value, closer, err := tx.reader.Get(storedKey(space, key))
	if errors.Is(err, pebble.ErrNotFound) {
		return nil, nil
	} else if err != nil {
		return nil, tx.store.readError(err)
	}
	value = append([]byte{}, value...)
	return value, closer.Close()
}

func (tx *Tx) set(space byte, key string, value []byte) error {
	if len(value) == 0 {
		return tx.batch.Delete(storedKey(space, key), nil)
	}
	return tx.batch.Set(storedKey(space, key), value, nil)
}

func (tx *Tx) scan(space byte, from string, f func(key string, value []byte) (bool, error)) (err error) {
	i, err := tx.reader.NewIter(&pebble.IterOptions{LowerBound: storedKey(space, from), UpperBound: []byte{space + 1}})
	if err != nil {
		return tx.store.readError(err)
	}
	more := true
	for ok := i.First(); ok && more && err == nil; ok = i.Next() {
		more, err = f(string(i.Key()[1:]), i.Value())
	}
	if closeErr := i.Close(); err == nil && closeErr != nil {
		return tx.store.readError(closeErr)
	}
	return err
}

// readError converts a failed read to ErrCorrupt.
func (s *Store) readError(err error) error { return corruptError(s.dir, err.Error()) }

// Corrupt returns the ErrCorrupt for an invalid value of key, or nil if err is nil.
func (tx *Tx) Corrupt(key string, err error) error { return tx.store.corrupt(spaceData, key, err) }

func (s *Store) corrupt(space byte, key string, err error) error {
	if err == nil {
		return nil
	}
	name := map[byte]string{spaceData: "data", spaceJournal: "journal", spaceMeta: "meta"}[space]
	return corruptError(fmt.Sprintf("%s, %s %q", s.dir, name, key), err.Error())
}

// Snapshot is a point-in-time view of the store. Call it exactly once: it runs read, and then releases the view.
type Snapshot func(read func(*Tx) error) error

// Failed returns a Snapshot that only returns err.
func Failed(err error) Snapshot { return func(func(*Tx) error) error { return err } }

// Snapshot opens a snapshot. It never waits.
func (s *Store) Snapshot() Snapshot {
	if !s.inUse.TryRLock() {
		return Failed(ErrClosed)
	}
	snapshot := s.db.NewSnapshot()
	return func(read func(*Tx) error) error {
		defer s.inUse.RUnlock()
		defer snapshot.Close() // fails only if already closed
		if err := s.Failure(); err != nil {
			return err
		}
		return s.failIfFatal(read(&Tx{store: s, reader: snapshot}))
	}
}

// Latest is like View, for a single read, without the cost of a snapshot: a second read may show a later state.
func (s *Store) Latest(f func(*Tx) error) error {
	if err := s.Failure(); err != nil {
		return err
	}
	if !s.inUse.TryRLock() {
		return ErrClosed
	}
	defer s.inUse.RUnlock()
	return s.failIfFatal(f(&Tx{store: s, reader: s.db}))
}

// View calls f with a new snapshot, which may include a batch that is not yet synced (I1).
func (s *Store) View(f func(*Tx) error) error { return s.Snapshot()(f) }
