package main

import (
	"bufio"
	"context"
	"errors"
	"os/exec"
	"strconv"
	"syscall"
	"testing"
	"time"
)

// PostgreSQL has a process for each session. If one exits during a round, the sum must keep
// its time, or the round seems to have used less than nothing.
func TestProcessorTimeKeepsThatOfExitedChildren(t *testing.T) {
	server := exec.CommandContext(t.Context(), "sh", "-c", `sh -c 'echo $$; while :; do :; done'; echo reaped; read end`)
	must(server.StdinPipe())
	out := must(server.StdoutPipe())
	check(server.Start())
	t.Cleanup(func() { _ = server.Wait() }) // it is killed
	lines := bufio.NewScanner(out)

	lines.Scan()
	session := must(strconv.Atoi(lines.Text()))
	const used = 100 * time.Millisecond
	err := try(func() {
		until(t.Context(), "the child has worked", func(context.Context) (bool, error) { return processorTime([]int{session}) >= 2*used, nil })
	})
	if err := errors.Join(err, syscall.Kill(session, syscall.SIGKILL)); err != nil {
		t.Fatal(err)
	}

	lines.Scan()
	if got := processorTime([]int{server.Process.Pid, session}); got < used {
		t.Errorf("after the child's exit, the sum is %v, want at least %v", got, used)
	}
}
