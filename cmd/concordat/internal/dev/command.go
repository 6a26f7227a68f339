package dev

import (
	"context"
	"fmt"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/config"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/devdb"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/settle"
)

// runCommand runs the user's command with the variables of ready, and records its exit status. The node keeps working
// until the context running ends, even if ctx is interrupted.
func (d *dev) runCommand(ctx, running context.Context, ready Ready) (err error) {
	command := *d.Command
	command.Env = []string{config.NodesVariable + "=" + ready.Nodes, config.OperatorVariable + "=" + ready.OperatorCredentials}
	for name, value := range ready.Env {
		command.Env = append(command.Env, name+"="+value)
	}

	d.settle(ctx) // if the previous start was killed, its branches still hold locks
	if d.commandStatus, err = command.RunAsJob(ctx, stopTimeout); err != nil {
		return fmt.Errorf("the command was not started: %w", err)
	}
	d.settle(running)
	return nil
}

func (d *dev) settle(ctx context.Context) {
	if err := settle.All(ctx, d.operator, devdb.Participants(d.databases)); err != nil && ctx.Err() == nil {
		d.Log.Warn("prepared branches may remain, and hold their locks; the next start with this data directory settles them", "data-dir", d.Dir, "error", err)
	}
}
