package databases

import (
	"fmt"
	"os"
	"syscall"

	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// hold makes a running agent block the next branch that reaches the failpoint. An empty point releases it.
func (w *fixture) hold(kind, point string) {
	w.T.Helper()
	_ = os.Remove(w.failpointFile(kind, "held"))
	if point != "" {
		point = "hold " + point
	}
	err := os.WriteFile(w.failpointFile(kind, "arm"), []byte(point), 0o600)
	if err == nil {
		err = w.Participants[kind].Signal(syscall.SIGUSR2)
	}
	must(w.T, err)
	eventually.True(w.T, "the agent has read its failpoint", func() bool { return !w.has(kind, "arm") })
}

// has reports whether an agent's failpoint file exists. The file "held" means that a branch is blocked.
func (w *fixture) has(kind, what string) bool {
	_, err := os.Stat(w.failpointFile(kind, what))
	return err == nil
}

func (w *fixture) failpointFile(kind, what string) string {
	return cluster.Program(fmt.Sprintf("%d.%s", w.Participants[kind].PID(), what))
}
