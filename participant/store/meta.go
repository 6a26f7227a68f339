package store

import (
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"

	"github.com/cockroachdb/pebble/v2"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/codec"
	"github.com/concordat-tx/concordat/participant"
)

// Keys of the meta records.
const (
	keyIncarnation = "incarnation"
	keyBinding     = "binding"
	keyName        = "name" // of the participant that used the data last
)

// verify reads and checks every record.
func (s *Store) verify() (isNew bool, err error) {
	tx, isNew := &Tx{store: s, reader: s.db}, true
	err = tx.EachRecord(func(id string, _ Record) error {
		isNew = false
		s.records.store(id, nil)
		return nil
	})
	if err != nil {
		return false, err
	}
	err = tx.Scan("", func(key string, value []byte) (bool, error) {
		isNew = false
		if err := s.options.CheckValue(value); err != nil {
			return false, tx.Corrupt(key, err)
		}
		return true, nil
	})
	if err != nil {
		return false, err
	}
	incarnation, err := tx.get(spaceMeta, keyIncarnation)
	return isNew && incarnation == nil, err
}

// openMeta loads the incarnation and the binding, creating the incarnation if necessary, and checks the name.
func (s *Store) openMeta(isNew bool) error {
	tx := &Tx{store: s, reader: s.db}
	if isNew || s.options.NewIncarnation {
		if err := s.newIncarnation(); err != nil {
			return err
		}
	}
	b, err := tx.get(spaceMeta, keyIncarnation)
	if err != nil {
		return err
	}
	if s.incarnation = string(b); s.incarnation == "" {
		return s.corrupt(spaceMeta, keyIncarnation, errors.New("it is missing"))
	}
	if b, err = tx.get(spaceMeta, keyBinding); err != nil {
		return err
	} else if b != nil {
		if err := codec.Decode(b, &s.binding, codeBinding); err != nil {
			return s.corrupt(spaceMeta, keyBinding, err)
		}
	}
	s.next = s.binding
	return s.checkName(tx)
}

// checkName stores Options.Name. It fails if branches were prepared under a different name.
func (s *Store) checkName(tx *Tx) error {
	b, err := tx.get(spaceMeta, keyName)
	former := string(b)
	if err != nil || s.options.Name == "" || former == s.options.Name {
		return err
	}
	prepared := 0
	err = tx.EachRecord(func(_ string, r Record) error {
		if r.Entry.Held != nil {
			prepared++
		}
		return nil
	})
	switch {
	case err != nil:
		return err
	case prepared > 0 && former != "":
		return fmt.Errorf("the data were used as participant %q and have %d prepared branches, which the cluster settles under that name only: "+
			"start it with the name %s until 'concordat tx list --participant %s --unfinished' is empty, then with the name %s",
			former, prepared, former, former, s.options.Name)
	}
	return s.putMeta(keyName, []byte(s.options.Name))
}

// putMeta writes a meta record before the committer runs.
func (s *Store) putMeta(key string, value []byte) error {
	if err := errors.Join(s.db.Set(storedKey(spaceMeta, key), value, pebble.Sync), s.Failure()); err != nil {
		return &WriteError{File: s.dir, Err: err}
	}
	return nil
}

// newIncarnation writes 16 random bytes in hex.
func (s *Store) newIncarnation() error {
	var b [16]byte
	_, _ = rand.Read(b[:]) // never returns an error
	return s.putMeta(keyIncarnation, []byte(hex.EncodeToString(b[:])))
}

// Binding returns the binding as of the current batch. It is valid only within Update.
func (tx *Tx) Binding() participant.Binding { return tx.store.next }

func (tx *Tx) putBinding(b participant.Binding) error {
	tx.store.next = b
	return tx.put(spaceMeta, keyBinding, codec.Encode(&b, codeBinding))
}

func codeBinding(c *codec.Coder, b *participant.Binding) {
	codec.Text(c, &b.ClusterID)
	codec.Number(c, &b.Generation)
	codec.Number(c, &b.Term)
	fsm.CodeAttempt(c, &b.Floor)
}
