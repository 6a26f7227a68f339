package main

import (
	"fmt"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/demo"
)

func newDemoCommand(a *app) *cobra.Command {
	var o demo.Options
	cmd := &cobra.Command{
		Use:   "demo",
		Short: "Book flights on three nodes, kill the leader, check every booking",
		Long: `Start three coordinator nodes and three participants on this machine, book flights,
kill the leader with kill -9, and print a timeline of the failover. Then check that
every booking is stored at all participants or at none. The demo takes about 10
seconds, and stops all its processes when it exits.

It also prints a link to the web console. If you open it, the demo continues until Ctrl-C,
and the page has buttons that kill, pause or partition a process while clients make
bookings.

Exit status: 0 all checks passed; 1 a check or another step failed.`,
		Example: `  concordat demo
  concordat demo --keep`,
	}
	cmd.Flags().BoolVar(&o.Keep, "keep", false, "leave the cluster running until Ctrl-C, and print commands to try")
	cmd.RunE = func(cmd *cobra.Command, _ []string) (err error) {
		if o.Binary, err = os.Executable(); err != nil {
			return fmt.Errorf("demo: %w", err)
		}
		for name := range config.AllSettings(cmd.Root()) { // the demo's processes must not inherit the settings of a real cluster
			_ = os.Unsetenv(config.VariableOf(name))
		}
		ctx, stop := signal.NotifyContext(cmd.Context(), syscall.SIGHUP) // the terminal is closed
		defer stop()
		// Handle SIGPIPE, so that the demo can clean up when its output pipe is closed.
		signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
		return prefixed("demo", demo.Run(ctx, a.stdout, o))
	}
	return cmd
}
