package database

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
)

// waitTimeout bounds every wait for a server. It allows for crash recovery on a busy machine.
const waitTimeout = 60 * time.Second

// Server is a PostgreSQL or MariaDB process with its children. Its methods are safe for concurrent use, except
// that only one goroutine at a time may start or stop it.
type Server struct {
	process
	Name       string
	exec       func(ctx context.Context, statements ...string) error // as the administrator
	afterStart func(ctx context.Context)                             // may be nil
	password   string
	databases  atomic.Int64 // number of databases created
	inService  bool         // set by Restart and cleared by AwaitExit, so that Close can tell a crash from a stop

	user        *syscall.Credential // nil for the user of this process
	dir         string
	port        int
	reservation io.Closer // of the port
}

// process is the part of localcluster.Process that suits a server. It omits Stop, which would ignore the children.
type process interface {
	Start() error
	PID() int
	Running() bool
	Signal(sig syscall.Signal) error
	Pause() error
	Resume() error
	Crashed() error
	Tail(n int) string
}

// start chooses the user, directory and port, and starts program. Before that, initialize creates the data
// directory and returns the arguments. On success the caller must call Close.
func (s *Server) start(ctx context.Context, name, user, program string, initialize func() ([]string, error)) (err error) {
	if s.user, err = unprivileged(user); err != nil {
		return err
	}
	if s.port, s.reservation, err = localcluster.ReservePort(); err != nil {
		return err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, s.Close())
		}
	}()
	if s.dir, err = os.MkdirTemp("", "concordat-"+strings.ToLower(name)+"-"); err != nil {
		return err
	}
	if err := s.own(s.dir); err != nil {
		return err
	}
	args, err := initialize()
	if err != nil {
		return err
	}
	p := localcluster.NewProcess(name, program, s.dir, args, nil)
	p.Configure = s.configure
	s.process = p
	s.Name = name
	return s.Restart(ctx)
}

// unprivileged returns nil unless the current user is root, which the servers reject. Then it returns the
// user with the given name, or else the user "nobody".
func unprivileged(name string) (*syscall.Credential, error) {
	if os.Geteuid() != 0 {
		return nil, nil
	}
	for _, name := range []string{name, "nobody"} {
		if u, err := user.Lookup(name); err == nil {
			uid, errUID := strconv.Atoi(u.Uid)
			gid, errGID := strconv.Atoi(u.Gid)
			return &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}, errors.Join(errUID, errGID)
		}
	}
	return nil, fmt.Errorf(`a database server must not run as root, and neither the user %q nor the user "nobody" exists: create one of them`, name)
}

// own gives a file to the server's user.
func (s *Server) own(path string) error {
	if s.user == nil {
		return nil
	}
	return os.Chown(path, int(s.user.Uid), int(s.user.Gid))
}

// write creates a file that only the server's user can read.
func (s *Server) write(path, text string) error {
	return errors.Join(os.WriteFile(path, []byte(text), 0o600), s.own(path))
}

// configure makes cmd run as the server's user, in its own process group so that it does not receive Ctrl-C. On
// Linux it is killed when this process exits.
func (s *Server) configure(cmd *exec.Cmd) {
	cmd.Dir = "/"
	cmd.Env = append(os.Environ(), "LC_ALL=C", "TZ=UTC")
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Credential: s.user}
	localcluster.KillWithParent(cmd.SysProcAttr)
}

// Run runs a command as the server's user and waits for it. An error includes its output.
func (s *Server) Run(ctx context.Context, name string, args ...string) error {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	s.configure(cmd)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", name, errors.Join(context.Cause(ctx), err), out)
	}
	return nil
}

// Dir returns the data directory. It can be copied as a backup while the server is down.
func (s *Server) Dir() string { return filepath.Join(s.dir, "data") }

// Address returns the listen address as host:port.
func (s *Server) Address() string { return fmt.Sprintf("127.0.0.1:%d", s.port) }

// Port returns the listen port.
func (s *Server) Port() int { return s.port }

// Password returns the password of all users. It must not appear in any log.
func (s *Server) Password() string { return s.password }

// Restart starts the server on its existing data and port, and waits until it accepts queries.
func (s *Server) Restart(ctx context.Context) error {
	if err := s.Start(); err != nil {
		return err
	}
	if s.afterStart != nil {
		defer s.afterStart(context.WithoutCancel(ctx))
	}
	ctx, cancel := context.WithTimeoutCause(ctx, waitTimeout, fmt.Errorf("%s did not respond within %s", s.Name, waitTimeout))
	defer cancel()
	var refused error
	err := localcluster.Poll(ctx, func() bool {
		refused = s.exec(ctx, "SELECT 1")
		return refused == nil || !s.Running()
	})
	if err != nil {
		return errors.Join(fmt.Errorf("%w: %w: %s", err, refused, s.Tail(3000)), s.Kill())
	}
	s.inService = refused == nil
	return s.Crashed()
}

// Kill sends SIGKILL to the server and all its children, like a machine crash, and waits for them to exit.
func (s *Server) Kill() error {
	if s.process == nil || s.process.Pause() != nil && !s.Running() { // a paused server starts no more children
		return nil
	}
	return s.AwaitExit(s.signalAll(syscall.SIGKILL))
}

// Pause sends SIGSTOP to the server and its children, and waits until all their threads have stopped.
func (s *Server) Pause() error {
	if err := s.process.Pause(); err != nil {
		return err
	}
	all := s.signalAll(syscall.SIGSTOP)
	return s.await("stop", func() bool {
		return !slices.ContainsFunc(all, func(pid int) bool { return !localcluster.Stopped(pid) })
	})
}

// Resume continues a paused server (SIGCONT).
func (s *Server) Resume() error {
	if err := s.process.Resume(); err != nil {
		return err
	}
	s.signalAll(syscall.SIGCONT)
	return nil
}

// Close kills the server and removes its data. If the server has exited by itself, Close first prints the exit status and
// the end of the log, because its clients have seen only broken connections.
func (s *Server) Close() error {
	defer s.reservation.Close()
	if s.inService && !s.Running() {
		status, _, _ := strings.Cut(fmt.Sprint(s.Crashed()), "\n")
		fmt.Fprintf(os.Stderr, "%s\n%s\n", status, s.Tail(8000)) // enough for MySQL's stack trace
	}
	return errors.Join(s.Kill(), os.RemoveAll(s.dir))
}

func (s *Server) signalAll(sig syscall.Signal) (pids []int) {
	pids = s.Processes()
	for _, pid := range pids {
		_ = syscall.Kill(pid, sig) // it may have exited
	}
	return pids
}

// AwaitExit waits until the server and the given processes have exited.
func (s *Server) AwaitExit(pids []int) error {
	s.inService = false
	return s.await("exit", func() bool {
		if s.Running() {
			return false
		}
		alive := processes()
		return !slices.ContainsFunc(pids, func(pid int) bool { _, ok := alive[pid]; return ok })
	})
}

// await waits until done is true, for at most waitTimeout.
func (s *Server) await(what string, done func() bool) error {
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	if localcluster.Poll(ctx, done) != nil {
		return fmt.Errorf("%s did not %s: %s", s.Name, what, s.Tail(3000))
	}
	return nil
}

// Processes returns the id of the server process, followed by those of its current children.
func (s *Server) Processes() []int {
	all := []int{s.PID()}
	for pid, parent := range processes() {
		if parent == all[0] {
			all = append(all, pid)
		}
	}
	return all
}
