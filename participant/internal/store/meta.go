package store

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"

	"github.com/cockroachdb/pebble/v2"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/participant/internal/journalpb"
	"github.com/concordat-tx/concordat/participant/resource"
)

// Keys of the meta records.
const (
	keyIncarnation = "incarnation"
	keyBinding     = "binding"
	keyName        = "name" // of the participant that used the data last
)

// load checks every record and value, and reads the meta records. A new store gets an incarnation.
func (s *Store) load() error {
	tx := &Tx{store: s, reader: s.db}
	err := tx.EachRecord(func(id string, r Record) error {
		s.records[id] = nil
		s.track(id, r.Entry.Held)
		s.options.Restore(id, r)
		return nil
	})
	if err != nil {
		return err
	}
	empty := len(s.records) == 0
	err = tx.Scan("", func(key string, value []byte) (bool, error) {
		empty = false
		return true, tx.Corrupt(key, s.options.CheckValue(value))
	})
	incarnation, err1 := tx.get(spaceMeta, keyIncarnation)
	binding, err2 := tx.get(spaceMeta, keyBinding)
	name, err3 := tx.get(spaceMeta, keyName)
	var p journalpb.Binding
	if err := cmp.Or(err, err1, err2, err3, s.corrupt(spaceMeta, keyBinding, proto.Unmarshal(binding, &p))); err != nil {
		return err
	}
	s.next = resource.Binding{ClusterID: p.GetClusterId(), Generation: p.GetGeneration(), Term: p.GetTerm(), Floor: p.GetFloor().Decode()}
	s.binding.Store(new(s.next))
	if s.options.NewIncarnation || empty && incarnation == nil {
		if err := s.newIncarnation(); err != nil {
			return err
		}
	} else if s.incarnation = string(incarnation); s.incarnation == "" {
		return s.corrupt(spaceMeta, keyIncarnation, errors.New("it is missing"))
	}
	return s.rename(string(name), len(s.held))
}

// rename stores Options.Name. It fails if branches were prepared under a different name.
func (s *Store) rename(former string, prepared int) error {
	switch {
	case s.options.Name == "" || former == s.options.Name:
		return nil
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
		return writeError(s.dir, err)
	}
	return nil
}

// newIncarnation writes 16 random bytes in hex.
func (s *Store) newIncarnation() error {
	var b [16]byte
	_, _ = rand.Read(b[:]) // never returns an error
	s.incarnation = hex.EncodeToString(b[:])
	return s.putMeta(keyIncarnation, []byte(s.incarnation))
}

// Name returns Options.Name.
func (s *Store) Name() string { return s.options.Name }

// Identity returns the kind, the incarnation and the durable binding.
func (s *Store) Identity(context.Context) (resource.Identity, error) {
	if err := s.Failure(); err != nil {
		return resource.Identity{}, err
	}
	return resource.Identity{Kind: s.options.Kind, Incarnation: s.incarnation, Binding: s.Binding()}, nil
}

// Binding returns the durable binding.
func (s *Store) Binding() resource.Binding { return *s.binding.Load() }

// Floor returns the floor as of the current batch. It is valid only within an update.
func (tx *Tx) Floor() resource.Attempt { return tx.store.next.Floor }

// Bind stores b durably. It never lowers the floor.
func (s *Store) Bind(_ context.Context, b resource.Binding) error {
	return s.bind(func(_ *Tx, next *resource.Binding) error {
		b.Floor = resource.Newer(b.Floor, next.Floor)
		*next = b
		return nil
	})
}

// bind runs change as an update, and stores the changed binding in the same batch.
func (s *Store) bind(change func(*Tx, *resource.Binding) error) error {
	var b resource.Binding
	return s.update(func(tx *Tx) error {
		b = s.next
		if err := change(tx, &b); err != nil || b == s.next {
			return err
		}
		encoded, err := proto.Marshal(&journalpb.Binding{ClusterId: b.ClusterID, Generation: b.Generation, Term: b.Term, Floor: journalpb.NewAttempt(b.Floor)})
		if err != nil {
			return err
		}
		s.next = b
		return tx.set(spaceMeta, keyBinding, encoded)
	}, func() { s.binding.Store(&b) })
}
