package kv

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/internal/store"
	"github.com/concordat-tx/concordat/participant/resource"
)

func TestOpenErrors(t *testing.T) {
	if _, err := open(Options{Dir: filepath.Join(t.TempDir(), "no", "such", "dir", "f")}); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("missing directory: %v", err)
	}
	path := newPath(t)
	must(t, os.WriteFile(path, []byte("this is not a store\n"), 0o600))
	if _, err := open(Options{Dir: path, Fatal: func(error) {}}); err == nil || !strings.Contains(err.Error(), path) {
		t.Errorf("a file: %v", err)
	}
}

func TestIdentity(t *testing.T) {
	s := newStore(t, Options{})
	b := resource.Binding{ClusterID: "c", Generation: 2, Term: 3, Floor: attempt(4)}
	must(t, s.Bind(t.Context(), b))
	id, err := s.Identity(t.Context())
	if err != nil || id.Kind != "kv" || len(id.Incarnation) != 32 || id.Binding != b {
		t.Fatalf("%+v, %v", id, err)
	}
	again := newStore(t, Options{fs: afterCrash(s)})
	if got, _ := again.Identity(t.Context()); got != id {
		t.Errorf("after a crash: %+v, want %+v", got, id)
	}
	restored := newStore(t, Options{fs: afterCrash(again), NewIncarnation: true})
	got, _ := restored.Identity(t.Context())
	if got.Incarnation == id.Incarnation || got.Binding != b {
		t.Errorf("with a new incarnation: %+v", got)
	}
	if last, _ := newStore(t, Options{fs: afterCrash(restored)}).Identity(t.Context()); last != got {
		t.Errorf("the new incarnation was not stored: %+v, want %+v", last, got)
	}
}

// Package store tests corruption in more detail.
func TestFlippedBitStopsOpen(t *testing.T) {
	for _, text := range []string{"a value in the data", "a value in the journal"} {
		path := newPath(t)
		s, err := open(Options{Dir: path, Work: Operations})
		must(t, err)
		runTx(t, s, work("seed", 1, ops(put("k", `"a value in the data"`))))
		mustPrepare(t, s, work("held", 2, ops(put("k", `"a value in the journal"`))))
		must(t, s.Close())
		damaged := 0
		files, err := filepath.Glob(filepath.Join(path, "*"))
		must(t, err)
		for _, name := range files {
			b, err := os.ReadFile(name)
			if err == nil && bytes.Contains(b, []byte(text)) {
				damaged++
				err = os.WriteFile(name, bytes.ReplaceAll(b, []byte(text), []byte(strings.ToUpper(text))), 0o600)
			}
			must(t, err)
		}
		var fatal error
		_, err = open(Options{Dir: path, Fatal: func(err error) { fatal = err }})
		if damaged == 0 || !errors.Is(err, store.ErrCorrupt) || !errors.Is(fatal, store.ErrCorrupt) || !strings.HasPrefix(fatal.Error(), "open "+path+": "+path) {
			t.Errorf("%d files damaged: error %v, fatal %v", damaged, err, fatal)
		}
	}
}

// A store cannot be renamed while it has prepared branches, because the cluster settles them under the old name.
func TestPreparedBranchesKeepTheName(t *testing.T) {
	wantRefused := func(s *kvStore, name string) {
		t.Helper()
		_, err := open(Options{Dir: testPath, fs: afterCrash(s), Name: name})
		if err == nil || !strings.Contains(err.Error(), fmt.Sprintf("used as participant %q and have 1 prepared branches", s.options.Name)) {
			t.Fatalf("under the name %s: %v", name, err)
		}
	}
	s := newStore(t, Options{Name: "payments"})
	w := work("t", 1, ops(add("k", 1)))
	mustPrepare(t, s, w)
	wantRefused(s, "billing")
	s = newStore(t, Options{fs: afterCrash(s), Name: "payments"})
	commit(t, s, w)
	s = newStore(t, Options{fs: afterCrash(s), Name: "billing"})
	mustPrepare(t, s, work("u", 2, ops(add("k", 1))))
	wantRefused(s, "payments")
}
