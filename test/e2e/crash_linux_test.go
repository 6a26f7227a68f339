package e2e

import (
	"errors"
	"os/exec"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

// A supervisor must be able to tell a crash from a usage error, whose status 2 is also that of a crashed Go program.
// The runtime ends a process in the same way after SIGQUIT, a panic and a lack of memory.
func TestCrashEndsWithSIGABRT(t *testing.T) {
	t.Parallel()
	c := cluster.Plan(t, localcluster.Config{Nodes: 1, Participants: []string{"seats"}, Env: []string{"GOTRACEBACK="}})
	for _, p := range c.Processes() {
		allowCoreDumps(t, p)
	}
	c.StartAll()

	for _, p := range c.Processes() {
		must(t, p.Signal(syscall.SIGQUIT))
		exit, ok := errors.AsType[*exec.ExitError](p.Wait())
		if !ok {
			t.Fatalf("%s has not crashed", p.Name)
		}
		if status := exit.Sys().(syscall.WaitStatus); status.Signal() != syscall.SIGABRT || status.CoreDump() {
			t.Errorf("%s ended with %q, want SIGABRT without a core dump", p.Name, exit)
		}
		c.Restart(p)
	}
}

// An operator who needs a core dump asks for it in Go's usual way.
func TestGOTRACEBACKAllowsCoreDumps(t *testing.T) {
	t.Parallel()
	c := cluster.Plan(t, localcluster.Config{Nodes: 1, Env: []string{"GOTRACEBACK=crash"}})
	allowCoreDumps(t, c.Nodes[0].Process)
	c.StartAll()

	var limit unix.Rlimit
	must(t, unix.Prlimit(c.Nodes[0].PID(), unix.RLIMIT_CORE, nil, &limit))
	if limit.Cur != limit.Max {
		t.Errorf("the node has lowered its limit for core dumps from %d to %d", limit.Max, limit.Cur)
	}
}

// allowCoreDumps makes p start in a temporary directory, with the highest limit for core dumps that it may have.
func allowCoreDumps(t *testing.T, p *localcluster.Process) {
	dir := t.TempDir()
	p.Configure = func(cmd *exec.Cmd) {
		cmd.Args = append([]string{"sh", "-c", `ulimit -S -c "$(ulimit -H -c)" && exec "$@"`, "sh"}, cmd.Args...)
		cmd.Path = "/bin/sh"
		cmd.Dir = dir
	}
}
