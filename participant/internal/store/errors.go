package store

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
)

// ErrClosed is returned by calls after Close.
var ErrClosed = errors.New("the store is closed")

// ErrInUse is returned by Open if another Store, in any process, has the directory open.
var ErrInUse = errors.New("in use by another process: stop that one first, or choose another directory")

// The fatal errors wrap one of these.
var (
	// ErrCorrupt means that the store's contents differ from what was written.
	ErrCorrupt = errors.New("damaged")
	// ErrWrite means that the state on disk is unknown (P15). A restart is safe, because only durable writes were
	// acknowledged.
	ErrWrite = errors.New("write or sync failed")
)

// IsFatal reports whether err stops the store.
func IsFatal(err error) bool { return errors.Is(err, ErrCorrupt) || errors.Is(err, ErrWrite) }

func corruptError(where, reason string) error {
	return fmt.Errorf("%s: %w: %s; restore the store from a backup, or remove it and register the participant again", where, ErrCorrupt, reason)
}

func writeError(path string, err error) error {
	return fmt.Errorf("%s: %w: %w; nothing more is written to it: check the disk, then restart", path, ErrWrite, err)
}

// failIfFatal returns err. The first fatal error stops the store and is passed to Options.Fatal.
func (s *Store) failIfFatal(err error) error {
	if IsFatal(err) {
		s.failOnce.Do(func() {
			s.failed.Store(&err)
			s.options.Fatal(err)
		})
	}
	return err
}

// Fail stops the store permanently, as a failed write does.
func (s *Store) Fail(err error) { _ = s.failIfFatal(writeError(s.dir, err)) }

// Failure returns the error that stopped the store, or nil.
func (s *Store) Failure() error {
	if p := s.failed.Load(); p != nil {
		return *p
	}
	return nil
}

// logger implements pebble.Logger. Contrary to Pebble's expectation, Fatalf returns if Options.Fatal does; all
// later calls to the Store then fail.
type logger struct{ *Store }

func (l logger) Infof(format string, args ...any) {
	const trace = slog.LevelDebug - 4
	l.options.Logger.Log(context.Background(), trace, fmt.Sprintf(format, args...))
}

func (l logger) Errorf(format string, args ...any) {
	l.options.Logger.Error(fmt.Sprintf(format, args...))
}

func (l logger) Fatalf(format string, args ...any) { l.Fail(fmt.Errorf(format, args...)) }
