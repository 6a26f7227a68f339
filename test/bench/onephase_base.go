//go:build twophasesonly

package main

import (
	"context"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

// commitInOnePhase commits in two phases, because this base is older than the option: see buildBase.
// The comparison of that row then shows what the option has gained.
func commitInOnePhase(ctx context.Context, client *concordat.Client, f func(context.Context) error) error {
	_, err := client.Transaction(ctx, f)
	return err
}
