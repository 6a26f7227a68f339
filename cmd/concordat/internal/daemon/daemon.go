// Package daemon sets up a long-running process: runtime tuning, signals, log output and trace export.
package daemon

import (
	"context"
	"os"
	"os/signal"
	"syscall"

	"github.com/concordat-tx/concordat/internal/localcluster"
)

// Init prepares this process to run a node or a participant.
func Init() {
	tuneGC()
	localcluster.ExitWithParent() // if the demo or a test has started it

	// Go would end the process at its first log line after the reader of the log has exited. Unlike an ignored signal, a
	// handled one is not inherited by child processes.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
}

// OnHangup calls reload after each SIGHUP, until ctx is done.
func OnHangup(ctx context.Context, reload func()) {
	hangup := make(chan os.Signal, 1)
	signal.Notify(hangup, syscall.SIGHUP)
	go func() {
		for {
			select {
			case <-hangup:
				reload()
			case <-ctx.Done():
				return
			}
		}
	}()
}
