package cluster

import (
	"context"
	"runtime"
	"sync"

	"github.com/hashicorp/go-hclog"
)

// failure holds a replica's first fatal error (P15). During Open, the error is returned to the caller;
// afterwards it is logged and passed to Config.Fatal.
type failure struct {
	log   hclog.Logger
	fatal func(error)
	dead  context.Context // ends with the first error as its cause
	die   context.CancelCauseFunc

	mu      sync.Mutex // guards serving and the calls of die
	serving bool
}

func newFailure(log hclog.Logger, fatal func(error)) *failure {
	dead, die := context.WithCancelCause(context.Background())
	return &failure{log: log, fatal: fatal, dead: dead, die: die}
}

// serve marks the end of Open, or returns the error that has occurred so far.
func (f *failure) serve() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.serving = f.error() == nil
	return f.error()
}

// report records the first error and, once Open has completed, calls Config.Fatal. It reports whether Open is
// still running.
func (f *failure) report(err error) (opening bool) {
	f.mu.Lock()
	first := f.error() == nil
	serving := f.serving
	f.die(err)
	f.mu.Unlock()
	if serving && first {
		f.log.Error("fatal error; this node exits", "error", err)
		f.fatal(err)
	}
	return !serving
}

// stop reports err. Once Open has completed, it exits the goroutine even if Config.Fatal returns, because the
// caller must not continue with a broken file. Deferred functions still run.
func (f *failure) stop(err error) {
	if !f.report(err) {
		runtime.Goexit()
	}
}

// error returns the first error, or nil.
func (f *failure) error() error { return context.Cause(f.dead) }
