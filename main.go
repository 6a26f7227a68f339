// Command concordat runs coordinator nodes and participants, and is the client for both.
package main

import (
	"context"
	"os"
	"os/signal"
	"syscall"

	"github.com/concordat-tx/concordat/node/cli"
	"github.com/concordat-tx/concordat/node/local"
)

func main() {
	local.ExitWithParent()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	// A second signal kills the process immediately.
	context.AfterFunc(ctx, stop)
	os.Exit(cli.Main(ctx, os.Args[1:], os.Stdin, os.Stdout, os.Stderr))
}
