package main

import (
	"cmp"
	"context"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/rpc/client"
)

func newKVCommand(a *app) *cobra.Command {
	return group(&cobra.Command{
		Use:     "kv",
		Short:   "Read the data of embedded KV participants",
		Example: "  concordat kv get seats flight/LH1",
	}, newKVGetCommand(a))
}

func newKVGetCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "get NAME KEY…",
		Short: "Read keys of a KV participant at one point in time",
		Long: `Read keys of the KV participant NAME at one point in time. If a prepared transaction
writes one of the keys, the read waits for it until --deadline; --stale returns the last
committed values instead. If this machine cannot reach the participant, a node relays
the read.`,
		Example: `  concordat kv get seats flight/LH1
  concordat kv get payments acct/ann acct/bob -o json
  concordat kv get seats flight/LH1 --stale`,
		Args: cobra.MinimumNArgs(2),
	}
	stale := cmd.Flags().Bool("stale", false, "read the last committed values without waiting for prepared transactions")
	return a.query(cmd, func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		read := c.ReadKV
		if *stale {
			read = c.ReadKVStale
		}
		items, err := read(ctx, args[0], args[1:]...)
		var objects []object
		t := table("KEY", "VALUE")
		for _, item := range items {
			o := object{"key": item.GetKey(), "exists": item.GetExists()}
			o.SetBytes("value", item.GetValueJson())
			objects = append(objects, o)
			t.row(item.GetKey(), cmp.Or(string(item.GetValueJson()), "(does not exist)"))
		}
		return showList("items", objects, t), err
	})
}
