package subprocess

import (
	"os"
	"os/exec"
	"syscall"
)

// watchInterrupts calls handle for each SIGINT that the group receives. The function stop returns once all earlier
// signals have been handled.
//
// Only a member can see the signals of a group. So an idle process joins the group, and is replaced whenever SIGINT
// kills it. A trap in the leader would not do, because shells differ in how a trap interrupts read.
func (g processGroup) watchInterrupts(handle func()) (stop func(), _ error) {
	input, keepAlive, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	startWatcher := func() (*exec.Cmd, error) {
		watcher := exec.Command("sh", "-c", "trap '' TERM QUIT; exec cat")
		watcher.Stdin = input
		watcher.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pgid: g.id()}
		return watcher, watcher.Start()
	}

	watcher, err := startWatcher()
	if err != nil {
		_ = input.Close()
		_ = keepAlive.Close()
		return nil, err
	}

	done := make(chan struct{})
	go func() {
		defer close(done)
		defer input.Close()
		for err == nil && endsByInterrupt(watcher) {
			watcher, err = startWatcher()
			handle()
		}
	}()

	return func() {
		_ = keepAlive.Close()
		_ = syscall.Kill(-g.id(), syscall.SIGCONT) // a stopped watcher would never exit
		<-done
	}, nil
}

func endsByInterrupt(cmd *exec.Cmd) bool {
	_ = cmd.Wait() // ProcessState has the result
	return exitStatus(cmd) == 128+int(syscall.SIGINT)
}
