package main

import (
	"context"
	"errors"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

// commitInOnePhase runs f in a transaction that must commit in one phase.
func commitInOnePhase(ctx context.Context, client *concordat.Client, f func(context.Context) error) error {
	result, err := client.Transaction(ctx, f, concordat.WithOnePhaseCommit())
	if err == nil && !result.OnePhase {
		return errors.New("the transaction has committed in two phases")
	}
	return err
}
