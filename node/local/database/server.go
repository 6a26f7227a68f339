package database

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/concordat-tx/concordat/node/local"
)

// waitTimeout bounds every wait for a server. It allows for crash recovery on a busy machine.
const waitTimeout = 60 * time.Second

const lowestPort, highestPort = 10_000, 32_000

// server is a PostgreSQL or MariaDB process. Its methods are safe for concurrent use, except that only one
// goroutine at a time may start or stop it.
type server struct {
	name    string
	user    account
	dir     string
	port    int
	command func(first bool) []string   // returns the command line for the first or a later start
	probe   func(context.Context) error // returns nil once the server accepts queries
	stop    syscall.Signal              // requests a clean shutdown
	started bool                        // a start has succeeded

	mu     sync.Mutex // guards what follows
	cmd    *exec.Cmd
	exited chan struct{} // closed when cmd has exited and been reaped
}

// createDir chooses the user that the server runs as and creates its directory.
func (s *server) createDir(users ...string) (err error) {
	if s.user, err = unprivileged(users...); err != nil {
		return err
	}
	s.dir, err = s.user.directory("concordat-" + strings.ToLower(s.name) + "-")
	return err
}

// Log returns the path of the file that collects the output of all runs.
func (s *server) Log() string { return filepath.Join(s.dir, "log") }

// Dir returns the data directory. It can be copied as a backup while the server is down.
func (s *server) Dir() string { return filepath.Join(s.dir, "data") }

// Address returns the listen address as host:port.
func (s *server) Address() string { return fmt.Sprintf("127.0.0.1:%d", s.port) }

// Port returns the listen port.
func (s *server) Port() int { return s.port }

// PID returns the process id of the latest run, or 0 before the first.
func (s *server) PID() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.cmd == nil {
		return 0
	}
	return s.cmd.Process.Pid
}

// Processes returns the ids of the server process and its current children.
func (s *server) Processes() []int { return withChildren(s.PID()) }

// Running reports whether the server is running or paused.
func (s *server) Running() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	select {
	case <-s.exited:
		return false
	default:
		return s.exited != nil
	}
}

// Restart starts the server on its existing data and port, and waits until it accepts queries.
func (s *server) Restart(ctx context.Context) (err error) {
	for try := 1; ; try++ {
		if s.port == 0 {
			if s.port, err = FreePort(); err != nil {
				return err
			}
		}
		if err = s.start(ctx); err == nil {
			s.started = true
		}
		// Another process may have bound the port. Only the first start can retry with a different one.
		if s.started || try == 3 || ctx.Err() != nil {
			return err
		}
		s.port = 0
	}
}

func (s *server) start(ctx context.Context) error {
	log, err := os.OpenFile(s.Log(), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	commandLine := s.command(!s.started)
	cmd := s.user.command(context.Background(), commandLine[0], commandLine[1:]...)
	cmd.Stdout, cmd.Stderr = log, log
	if err := cmd.Start(); err != nil {
		return err
	}
	exited := make(chan struct{})
	go func() {
		defer close(exited)
		_ = cmd.Wait() // failures are in the log
	}()
	s.mu.Lock()
	s.cmd, s.exited = cmd, exited
	s.mu.Unlock()
	if err := s.await(ctx, exited); err != nil {
		return errors.Join(err, s.Kill())
	}
	return nil
}

// await waits until the server accepts queries.
func (s *server) await(ctx context.Context, exited <-chan struct{}) error {
	ctx, cancel := context.WithTimeoutCause(ctx, waitTimeout, fmt.Errorf("%s did not respond within %s", s.name, waitTimeout))
	defer cancel()
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	for {
		err := s.probe(ctx)
		if err == nil {
			return nil
		}
		select {
		case <-tick.C:
		case <-exited:
			return fmt.Errorf("%s exited during startup: %s", s.name, s.tail())
		case <-ctx.Done():
			return fmt.Errorf("%w: %w: %s", context.Cause(ctx), err, s.tail())
		}
	}
}

func (s *server) tail() string {
	text, err := os.ReadFile(s.Log())
	if err != nil {
		return err.Error()
	}
	return string(text[max(0, len(text)-3000):])
}

// Kill sends SIGKILL to the server and all its children, like a machine crash, and waits for them to exit.
func (s *server) Kill() error {
	if !s.Running() {
		return nil
	}
	pid := s.PID()
	_ = syscall.Kill(pid, syscall.SIGSTOP) // prevent further forks
	if err := s.wait("stop", func() bool { return alive(pid) && state(pid) != 'T' }); err != nil {
		return err
	}
	all := withChildren(pid)
	return s.terminate(all, syscall.SIGKILL, all...)
}

// Stop shuts the server down cleanly, closing open connections.
func (s *server) Stop() error {
	if !s.Running() {
		return nil
	}
	if err := s.Resume(); err != nil {
		return err
	}
	return s.terminate(s.Processes(), s.stop, s.PID())
}

// terminate sends sig to the processes in signaled and waits until the processes in all have exited.
func (s *server) terminate(all []int, sig syscall.Signal, signaled ...int) error {
	for _, pid := range signaled {
		_ = syscall.Kill(pid, sig)
	}
	return s.wait("exit", func() bool { return s.Running() || slices.ContainsFunc(all, alive) })
}

// wait blocks while the condition holds, for at most waitTimeout.
func (s *server) wait(what string, while func() bool) error {
	for deadline := time.Now().Add(waitTimeout); while(); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			return fmt.Errorf("%s did not %s: %s", s.name, what, s.tail())
		}
	}
	return nil
}

// Pause sends SIGSTOP to the server and its children, and waits until all their threads have stopped.
func (s *server) Pause() error {
	if err := s.signal(syscall.SIGSTOP); err != nil {
		return err
	}
	return s.wait("stop", func() bool {
		return slices.ContainsFunc(s.Processes(), func(pid int) bool { return !local.Stopped(pid) })
	})
}

// Resume continues a paused server (SIGCONT).
func (s *server) Resume() error { return s.signal(syscall.SIGCONT) }

func (s *server) signal(sig syscall.Signal) error {
	if !s.Running() {
		return fmt.Errorf("%s is not running", s.name)
	}
	for _, pid := range s.Processes() {
		_ = syscall.Kill(pid, sig)
	}
	return nil
}

// Close kills the server and removes its data.
func (s *server) Close() error { return errors.Join(s.Kill(), os.RemoveAll(s.dir)) }

// withChildren returns pid and the ids of its children.
func withChildren(pid int) []int {
	all := []int{pid}
	files, _ := filepath.Glob("/proc/[0-9]*/stat")
	for _, file := range files {
		child, err := strconv.Atoi(filepath.Base(filepath.Dir(file)))
		if _, parent := stat(child); err == nil && parent == strconv.Itoa(pid) {
			all = append(all, child)
		}
	}
	return all
}

// alive reports whether a process exists and is not a zombie.
func alive(pid int) bool { return state(pid) != 0 && state(pid) != 'Z' }

// state returns the state letter in /proc/PID/stat, or 0 if the process does not exist.
func state(pid int) byte {
	s, _ := stat(pid)
	return s
}

func stat(pid int) (state byte, parent string) {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return 0, ""
	}
	text := string(stat) // pid (name) state parent …; the name may contain anything
	if fields := strings.Fields(text[strings.LastIndexByte(text, ')')+1:]); len(fields) > 1 {
		return fields[0][0], fields[1]
	}
	return 0, ""
}

// FreePort returns an unused loopback port. It lies below the ephemeral range, so that no outgoing connection
// uses it while the server is down.
func FreePort() (int, error) {
	for range 1000 {
		port := lowestPort + rand.IntN(highestPort-lowestPort)
		if l, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", port)); err == nil {
			return port, l.Close()
		}
	}
	return 0, fmt.Errorf("no free port between %d and %d", lowestPort, highestPort)
}
