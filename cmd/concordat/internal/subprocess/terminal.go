package subprocess

import (
	"os"
	"syscall"

	"golang.org/x/sys/unix"
	"golang.org/x/term"
)

func isTerminal(stream any) bool {
	file, ok := stream.(*os.File)
	return ok && term.IsTerminal(int(file.Fd()))
}

// inForeground reports whether this process group receives the signals of a terminal.
func inForeground() bool { return foregroundGroup() == syscall.Getpgrp() }

// foregroundGroup returns the foreground process group of the controlling terminal, or -1 if there is no terminal.
func foregroundGroup() int {
	terminal, err := os.Open("/dev/tty")
	if err != nil {
		return -1
	}
	defer terminal.Close()

	group, err := unix.IoctlGetInt(int(terminal.Fd()), unix.TIOCGPGRP)
	if err != nil {
		return -1
	}
	return group
}

// setForegroundGroup does nothing if the terminal or the group is gone.
func setForegroundGroup(group int) {
	if terminal, err := os.Open("/dev/tty"); err == nil {
		defer terminal.Close()
		_ = unix.IoctlSetPointerInt(int(terminal.Fd()), unix.TIOCSPGRP, group)
	}
}
