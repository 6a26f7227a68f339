package main

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/node"
	"github.com/concordat-tx/concordat/rpc/client"
)

func newUICommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "ui",
		Short: "Serve the web console on this machine",
		Long: `Serve the web console on 127.0.0.1 until Ctrl-C, and print a link to it. The link signs
one browser in and is valid for 60 seconds. The console has the permissions of your
certificate, and connects to any available node. See
https://github.com/concordat-tx/concordat/blob/main/docs/operate/console.md`,
		Example: `  concordat ui
  concordat ui --port 7200 --credentials viewer-ann.pem`,
	}
	a.clientFlags(cmd)
	port := cmd.Flags().Uint16("port", 0, "port on 127.0.0.1 (default: any free port)")
	cmd.RunE = func(*cobra.Command, []string) error {
		return a.print(a.withClient(cmd, func(ctx context.Context, c *client.Client) (*output, error) {
			if _, err := c.Status(ctx, ""); err != nil {
				return nil, err
			}
			server, err := node.ServeConsole(node.ConsoleConfig{
				Client: c, Port: *port, PrintLink: func(link string) { fmt.Fprintln(a.stdout, "Console:", link) },
			})
			if err != nil {
				return nil, err
			}
			<-cmd.Context().Done()
			return nil, server.Close()
		}))
	}
	return cmd
}
