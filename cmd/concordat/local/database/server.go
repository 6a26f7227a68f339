package database

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/concordat-tx/concordat/cmd/concordat/local"
)

// waitTimeout bounds every wait for a server. It allows for crash recovery on a busy machine.
const waitTimeout = 60 * time.Second

// server is a PostgreSQL or MariaDB process with its children. Its methods are safe for concurrent use, except
// that only one goroutine at a time may start or stop it.
type server struct {
	*local.Process
	probe     func(context.Context) error // returns nil once the server accepts queries
	stop      syscall.Signal              // requests a clean shutdown
	password  string
	databases atomic.Int64 // number of databases created

	user        account
	dir         string
	port        int
	reservation io.Closer // of the port
}

// create chooses the user, directory and port of a server, and then calls args for its command line. It starts
// nothing. On success the caller must call Close.
func (s *server) create(name, user, program string, args func() []string) (err error) {
	if s.user, err = unprivileged(user); err != nil {
		return err
	}
	if s.port, s.reservation, err = local.ReservePort(); err != nil {
		return err
	}
	if s.dir, err = os.MkdirTemp("", "concordat-"+strings.ToLower(name)+"-"); err != nil {
		return errors.Join(err, s.reservation.Close())
	}
	s.Process = local.NewProcess(name, program, s.dir, args(), nil)
	s.Configure = s.user.configure
	if err := os.Chown(s.dir, s.user.uid, s.user.gid); err != nil {
		return errors.Join(err, s.Close())
	}
	return nil
}

// Dir returns the data directory. It can be copied as a backup while the server is down.
func (s *server) Dir() string { return filepath.Join(s.dir, "data") }

// Address returns the listen address as host:port.
func (s *server) Address() string { return fmt.Sprintf("127.0.0.1:%d", s.port) }

// Port returns the listen port.
func (s *server) Port() int { return s.port }

// Password returns the password of all users. It must not appear in any log.
func (s *server) Password() string { return s.password }

// Restart starts the server on its existing data and port, and waits until it accepts queries.
func (s *server) Restart(ctx context.Context) error {
	if err := s.Start(); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeoutCause(ctx, waitTimeout, fmt.Errorf("%s did not respond within %s", s.Name, waitTimeout))
	defer cancel()
	var refused error
	err := local.Poll(ctx, func() bool {
		refused = s.probe(ctx)
		return refused == nil || !s.Running()
	})
	if err != nil {
		return errors.Join(fmt.Errorf("%w: %w: %s", err, refused, s.Tail(3000)), s.Kill())
	}
	return s.Crashed()
}

// Kill sends SIGKILL to the server and all its children, like a machine crash, and waits for them to exit.
func (s *server) Kill() error {
	if s.Process.Pause() != nil && !s.Running() { // a paused server starts no more children
		return nil
	}
	all := s.Processes()
	signal(all, syscall.SIGKILL)
	return s.awaitExit(all)
}

// Stop shuts the server down cleanly, closing open connections.
func (s *server) Stop() error {
	if s.Resume() != nil {
		return nil // it is not running
	}
	all := s.Processes()
	signal(all[:1], s.stop)
	return s.awaitExit(all)
}

// Pause sends SIGSTOP to the server and its children, and waits until all their threads have stopped.
func (s *server) Pause() error {
	if err := s.Process.Pause(); err != nil {
		return err
	}
	all := s.Processes()
	signal(all, syscall.SIGSTOP)
	return s.await("stop", func() bool { return !slices.ContainsFunc(all, func(pid int) bool { return !local.Stopped(pid) }) })
}

// Resume continues a paused server (SIGCONT).
func (s *server) Resume() error {
	if err := s.Process.Resume(); err != nil {
		return err
	}
	signal(s.Processes(), syscall.SIGCONT)
	return nil
}

// Close kills the server and removes its data.
func (s *server) Close() error {
	defer s.reservation.Close()
	return errors.Join(s.Kill(), os.RemoveAll(s.dir))
}

func signal(pids []int, sig syscall.Signal) {
	for _, pid := range pids {
		_ = syscall.Kill(pid, sig) // it may have exited
	}
}

func (s *server) awaitExit(pids []int) error {
	return s.await("exit", func() bool {
		if s.Running() {
			return false
		}
		alive := processes()
		return !slices.ContainsFunc(pids, func(pid int) bool { _, ok := alive[pid]; return ok })
	})
}

// await waits until done is true, for at most waitTimeout.
func (s *server) await(what string, done func() bool) error {
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	if local.Poll(ctx, done) != nil {
		return fmt.Errorf("%s did not %s: %s", s.Name, what, s.Tail(3000))
	}
	return nil
}

// Processes returns the id of the server process, followed by those of its current children.
func (s *server) Processes() []int {
	all := []int{s.PID()}
	for pid, parent := range processes() {
		if parent == all[0] {
			all = append(all, pid)
		}
	}
	return all
}
