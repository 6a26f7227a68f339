package datadir

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
)

// After a crash at any step of Reset, Open finds all of the new files, and the old ones are kept.
func TestInterruptedReset(t *testing.T) {
	write := func(dir, incarnation string) error {
		return errors.Join(os.MkdirAll(filepath.Join(dir, SnapshotsDir, incarnation), 0o700),
			os.WriteFile(filepath.Join(dir, LogFile), []byte(incarnation), 0o600),
			writeJSON(filepath.Join(dir, NodeFile), Identity{Format: dataFormat, ID: "n1", Incarnation: incarnation, Bootstrapped: true, Starts: Starts{}.Next()}))
	}
	moves := resetMoves("previous-1")
	for done := range len(moves) + 1 {
		dir := t.TempDir()
		staging := filepath.Join(dir, resetMovingOut)
		err := errors.Join(write(dir, "old"), write(staging, "new"), os.Mkdir(filepath.Join(staging, previousDir), 0o700))
		for _, m := range moves[:done] {
			err = errors.Join(err, move(filepath.Join(dir, m.from), filepath.Join(dir, m.to)))
		}
		d, openErr := Open(dir, "n1")
		if err := errors.Join(err, openErr); err != nil {
			t.Fatalf("after %d moves: %v", done, err)
		}
		log, _ := os.ReadFile(d.File(LogFile))
		_, err = os.Stat(d.File("snapshots/new"))
		kept, _ := filepath.Glob(d.File("previous-*/*"))
		if err = errors.Join(err, d.Close()); err != nil || d.Identity().Incarnation != "new" || string(log) != "new" || len(kept) != 3 {
			t.Errorf("after %d moves: incarnation %s, log %s, kept %v, error %v", done, d.Identity().Incarnation, log, kept, err)
		}
	}
}

func TestFailedResetChangesNothing(t *testing.T) {
	dir := t.TempDir()
	d := mustOpen(t, dir)
	failure := errors.New("the node cannot join")
	err := errors.Join(d.Close(), Reset(dir, func(string) (Identity, error) { return Identity{ID: "n1"}, failure }))
	if after := mustOpen(t, dir).Identity(); !errors.Is(err, failure) || after.Incarnation != d.Identity().Incarnation {
		t.Errorf("got %v, and the identity %+v after %+v", err, after, d.Identity())
	}
}

// The directory has some of the old files and some of the new ones.
func TestOpenFailsIfItCannotCompleteAReset(t *testing.T) {
	dir := t.TempDir()
	occupied := filepath.Join(dir, resetMovingOut, previousDir, NodeFile)
	if err := errors.Join(mustOpen(t, dir).Close(), os.MkdirAll(occupied, 0o700)); err != nil {
		t.Fatal(err)
	}
	if _, err := Open(dir, "n1"); err == nil {
		t.Error("the directory was opened")
	}
}
