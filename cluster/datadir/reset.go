package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"
)

// A data directory is often a mount point, so Reset cannot rename it. It moves the files instead, and the name of
// a subdirectory records its progress.
const (
	resetWriting   = "reset.tmp" // the new files are incomplete; the old ones are valid
	resetMovingOut = "reset.out" // the old files move into its subdirectory previousDir
	resetMovingIn  = "reset.in"  // its content moves up
	previousDir    = "previous"
)

var dataFiles = []string{LogFile, SnapshotsDir, PeersFile, NodeFile}

// Reset atomically gives a data directory new content and a new incarnation. fill runs while the directory is
// locked. It may write a log and snapshots to staging, and returns the node's identity. If it fails, nothing
// changes. Existing data, which may be damaged, moves to a subdirectory named previous-TIME.
func Reset(path string, fill func(staging string) (Identity, error)) (err error) {
	d, err := lock(path)
	if err != nil {
		return err
	}
	staging := d.File(resetWriting)
	defer func() { err = errors.Join(err, os.RemoveAll(staging), d.Close()) }()
	if err := errors.Join(os.RemoveAll(staging), os.MkdirAll(filepath.Join(staging, previousDir), 0o700)); err != nil {
		return err
	}
	id, err := fill(staging)
	if err != nil {
		return err
	}
	id.Format = dataFormat
	id.Incarnation = RandomID()
	id.Starts = Starts{}.Next()
	if err := writeJSON(filepath.Join(staging, NodeFile), id); err != nil {
		return err
	}
	if err := move(staging, d.File(resetMovingOut)); err != nil {
		return err
	}
	return d.completeReset()
}

// completeReset performs the remaining steps of a Reset, if there are any.
func (d *Dir) completeReset() error {
	previous := previousDir + time.Now().UTC().Format("-20060102T150405.000")
	for _, step := range resetMoves(previous) {
		if err := move(d.File(step.from), d.File(step.to)); err != nil {
			return fmt.Errorf("reset data directory %s: %w", d.path, err)
		}
	}
	if os.Remove(d.File(resetMovingIn)) != nil {
		return nil // there was no Reset
	}
	var old Identity
	if readJSON(filepath.Join(d.File(previous), NodeFile), &old) == nil && !old.Bootstrapped {
		return os.RemoveAll(d.File(previous)) // the files of a node that only waited
	}
	_ = os.Remove(d.File(previous)) // if it is empty
	return nil
}

type rename struct{ from, to string }

// resetMoves lists the renames of a Reset. Once a rename is done, its source or its target directory no longer exists
// and it is skipped, so the whole list can be repeated after a crash.
func resetMoves(previous string) (moves []rename) {
	for _, name := range dataFiles {
		moves = append(moves, rename{name, filepath.Join(resetMovingOut, previousDir, name)})
	}
	moves = append(moves, rename{resetMovingOut, resetMovingIn})
	for _, name := range dataFiles {
		moves = append(moves, rename{filepath.Join(resetMovingIn, name), name})
	}
	return append(moves, rename{filepath.Join(resetMovingIn, previousDir), previous})
}

// move renames a file durably. It does nothing if the file or the target directory does not exist.
func move(from, to string) error {
	switch err := os.Rename(from, to); {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case err != nil:
		return err
	}
	return errors.Join(Sync(filepath.Dir(to)), Sync(filepath.Dir(from)))
}
