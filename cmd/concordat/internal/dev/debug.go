package dev

import (
	"context"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/agentspec"
	"github.com/concordat-tx/concordat/cmd/concordat/internal/dbadmin"
	"github.com/concordat-tx/concordat/participant/schema"
)

// endDebugging frees the locks of applications that are still stopped at a breakpoint. Their timeouts would take minutes.
func (d *dev) endDebugging(ctx context.Context) {
	for _, spec := range d.agents {
		if spec.DSN() == "" {
			continue
		}
		if err := endLongBranches(ctx, spec); err != nil {
			spec.Log.Warn("a stopped application may keep its locks for up to 15 minutes, or until you end it", "error", err)
		}
	}
	d.settle(ctx)
}

// endLongBranches ends a database's running branches, and makes it refuse long timeouts again.
func endLongBranches(ctx context.Context, spec agentspec.Spec) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	admin, err := dbadmin.Connect(ctx, spec.DSN())
	if err != nil {
		return err
	}
	defer admin.Close()

	// The setup reads the catalog, and so could wait for a table that a branch has locked.
	if err := admin.EndRunningBranches(ctx); err != nil {
		return err
	}
	if err := schema.Setup(ctx, admin, setupOptions(spec)); err != nil {
		return err
	}
	return admin.EndRunningBranches(ctx)
}
