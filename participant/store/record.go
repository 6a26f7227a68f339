package store

import (
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/codec"
	"github.com/concordat-tx/concordat/participant"
)

// Record is the journal record of one transaction id.
type Record struct {
	Entry participant.JournalEntry
	Tail  []byte // the resource manager's own state, opaque to the store
}

func codeRecord(c *codec.Coder, r *Record) {
	codec.Optional(c, &r.Entry.Held, func(c *codec.Coder, b *participant.HeldBranch) {
		fsm.CodeAttempt(c, &b.Attempt)
		c.Raw(b.Digest[:])
		fsm.CodeAttempt(c, &b.Priority)
		codec.Text(c, &b.Result)
	})
	fsm.CodeAttempt(c, &r.Entry.Max)
	codec.List(c, &r.Entry.Committed, CodeRef)
	codec.List(c, &r.Entry.Refused, CodeRef)
	codec.Text(c, &r.Tail)
}

// CodeRef encodes or decodes r; see codec.Coder.
func CodeRef(c *codec.Coder, r *participant.Ref) {
	codec.Text(c, &r.ID)
	fsm.CodeAttempt(c, &r.Attempt)
	c.Raw(r.Digest[:])
}

// Record returns the record of id, or the zero Record if there is none.
// Outside Update, a record that a concurrent update deletes may already be missing, even in a snapshot.
func (tx *Tx) Record(id string) (Record, error) {
	if _, ok := tx.store.journalIDs.Load(id); !ok {
		return Record{}, nil
	}
	b, err := tx.get(spaceJournal, id)
	if err != nil || b == nil {
		return Record{}, err
	}
	return tx.decodeRecord(id, b)
}

func (tx *Tx) decodeRecord(id string, b []byte) (r Record, err error) {
	if err = codec.Decode(b, &r, codeRecord); err != nil {
		return Record{}, tx.CorruptRecord(id, err)
	}
	return r, nil
}

// CorruptRecord returns the CorruptError for an undecodable record of id.
func (tx *Tx) CorruptRecord(id string, err error) error {
	return tx.store.corrupt(spaceJournal, id, err)
}

// PutRecord stores r, or deletes the record of id if r is empty.
func (tx *Tx) PutRecord(id string, r Record) error {
	if r.Entry.IsZero() && len(r.Tail) == 0 {
		tx.store.journalIDs.Delete(id)
		return tx.delete(spaceJournal, id)
	}
	tx.store.journalIDs.LoadOrStore(id, nil)
	return tx.put(spaceJournal, id, codec.Encode(&r, codeRecord))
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
