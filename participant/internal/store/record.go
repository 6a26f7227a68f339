package store

import (
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/participant/internal/journalpb"
	"github.com/concordat-tx/concordat/participant/resource"
)

// maxCachedBytes is the encoded size of the largest record whose contents Store.records keeps.
const maxCachedBytes = 512

// Record is the journal record of one transaction id. The data that it points to is shared with the cache, and must not
// be modified.
type Record struct {
	Entry resource.JournalEntry
	// State that is specific to one kind of participant; nil if there is none.
	KV  *journalpb.KVBranch
	TCC *journalpb.Reservations
}

// Record returns the record of id, or the zero Record if there is none.
// Outside an update, a record that a concurrent update deletes may already be missing, even in a snapshot.
func (tx *Tx) Record(id string) (Record, error) {
	tx.store.mu.Lock()
	cached, ok := tx.store.records[id]
	tx.store.mu.Unlock()
	if !ok {
		return Record{}, nil
	}
	if cached != nil && tx.batch != nil { // the cache shows the current batch, which only the committer may see
		return *cached, nil
	}
	b, err := tx.get(spaceJournal, id)
	if err != nil || b == nil {
		return Record{}, err
	}
	return tx.decodeRecord(id, b)
}

func (tx *Tx) decodeRecord(id string, b []byte) (Record, error) {
	var p journalpb.Record
	if err := proto.Unmarshal(b, &p); err != nil {
		return Record{}, tx.store.corrupt(spaceJournal, id, err)
	}
	return Record{Entry: p.GetEntry().Decode(id), KV: p.GetKv(), TCC: p.GetTcc()}, nil
}

// putRecord stores r, or deletes the record of id if r is empty.
func (tx *Tx) putRecord(id string, r Record) error {
	s := tx.store
	if r.Entry.IsZero() && r.KV == nil && r.TCC == nil {
		s.mu.Lock()
		delete(s.records, id)
		s.mu.Unlock()
		return tx.set(spaceJournal, id, nil)
	}
	b, err := proto.Marshal(&journalpb.Record{Entry: journalpb.NewEntry(r.Entry), Kv: r.KV, Tcc: r.TCC})
	if err != nil {
		return err
	}
	cached := &r
	if len(b) > maxCachedBytes {
		cached = nil
	}
	s.mu.Lock()
	s.records[id] = cached
	s.mu.Unlock()
	return tx.set(spaceJournal, id, b)
}

// EachRecord calls f for every record in id order, until f returns an error.
func (tx *Tx) EachRecord(f func(id string, r Record) error) error {
	return tx.scan(spaceJournal, "", func(id string, b []byte) (bool, error) {
		r, err := tx.decodeRecord(id, b)
		if err != nil {
			return false, err
		}
		return true, f(id, r)
	})
}

// UpdateRecord passes the record of id to change in the committer, and returns once everything that change read or
// wrote is durable. If change returns true, the record is stored, and the committer calls saved after the sync.
func (s *Store) UpdateRecord(id string, change func(*Tx, *Record) (save bool, err error), saved func()) error {
	var r Record
	var save bool
	return s.update(func(tx *Tx) (err error) {
		if r, err = tx.Record(id); err != nil {
			return err
		}
		if save, err = change(tx, &r); err != nil || !save {
			return err
		}
		return tx.putRecord(id, r)
	}, func() {
		if save {
			s.track(id, r.Entry.Held)
			saved()
		}
	})
}
