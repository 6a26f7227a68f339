package kv

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/participant/store"
)

// Package store tests corruption in more detail.
func TestFlippedBitStopsOpen(t *testing.T) {
	for _, text := range []string{"a value in the data", "a value in the journal"} {
		s := testStore(t, newPath(t))
		runTx(t, s, work("seed", 1, ops(put("k", `"a value in the data"`))))
		mustPrepare(t, s, work("held", 2, ops(put("k", `"a value in the journal"`))))
		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
		damaged := 0
		files, err := filepath.Glob(filepath.Join(s.db.Path(), "*"))
		if err != nil {
			t.Fatal(err)
		}
		for _, name := range files {
			b, err := os.ReadFile(name)
			if err == nil && bytes.Contains(b, []byte(text)) {
				damaged++
				err = os.WriteFile(name, bytes.ReplaceAll(b, []byte(text), []byte(strings.ToUpper(text))), 0o600)
			}
			if err != nil {
				t.Fatal(err)
			}
		}
		var fatal error
		_, err = Open(s.db.Path(), Options{Fatal: func(err error) { fatal = err }})
		var corrupt *store.CorruptError
		if damaged == 0 || !errors.As(err, &corrupt) || !errors.As(fatal, &corrupt) || !strings.HasPrefix(corrupt.File, s.db.Path()) {
			t.Errorf("%d files damaged: error %v, fatal %v", damaged, err, fatal)
		}
	}
}
