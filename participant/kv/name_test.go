package kv

import (
	"strings"
	"testing"
)

// A store cannot be renamed while it has prepared branches, because the cluster settles them under the old name.
func TestPreparedBranchesKeepTheName(t *testing.T) {
	path := newPath(t)
	open := func(name string) (*Store, error) { return Open(path, Options{Name: name}) }
	must := func(name string, use func(*Store)) {
		t.Helper()
		s, err := open(name)
		if err != nil {
			t.Fatal(err)
		}
		use(s)
		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
	}
	w := work("t", 1, ops(add("k", 1)))
	must("payments", func(s *Store) { mustPrepare(t, s, w) })
	_, err := open("billing")
	if err == nil || !strings.Contains(err.Error(), `used as participant "payments" and have 1 prepared branches`) {
		t.Fatalf("under another name: %v", err)
	}
	must("payments", func(s *Store) { commit(t, s, w) })
	next := work("u", 2, ops(add("k", 1)))
	must("billing", func(s *Store) { mustPrepare(t, s, next) })
	if _, err := open("payments"); err == nil || !strings.Contains(err.Error(), `"billing"`) {
		t.Errorf("under the former name: %v", err)
	}
}
