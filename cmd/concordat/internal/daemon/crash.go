package daemon

import (
	"os"
	"runtime/debug"
	"syscall"
)

// AbortOnCrash makes a crash end the process with SIGABRT. Go would exit with status 2, which tells a supervisor that
// the configuration is wrong and that a restart is useless.
//
// A core dump would contain keys and passwords, so there is none unless GOTRACEBACK asks for it.
func AbortOnCrash() {
	debug.SetTraceback("crash")
	if os.Getenv("GOTRACEBACK") == "crash" {
		return
	}

	// Linux ignores a limit of 0 when it pipes the dump to a program, but a limit of 1 prevents that too. The call fails
	// if the hard limit is already 0.
	_ = syscall.Setrlimit(syscall.RLIMIT_CORE, &syscall.Rlimit{Cur: 1, Max: 1})
}
