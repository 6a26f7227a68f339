package cli

import (
	"context"
	"io"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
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
	remote, out := a.clientFlags(cmd), a.outputFlag(cmd)
	stale := cmd.Flags().Bool("stale", false, "read the last committed values without waiting for prepared transactions")
	return remote.bind(cmd, func(ctx context.Context, c *client.Client, args []string) error {
		read := c.ReadKV
		if *stale {
			read = c.ReadKVStale
		}
		items, err := read(ctx, args[0], args[1:]...)
		if err != nil {
			return err
		}
		objects := keyValueObjects(items)
		return printList(out, object{"items": objects}, objects, func(w io.Writer) { keyValueTable(w, items) })
	})
}

func keyValueObjects(items []*pb.KeyValue) []object {
	list := make([]object, 0, len(items))
	for _, item := range items {
		o := object{"key": item.GetKey(), "exists": item.GetExists()}
		o.SetBytes("value", item.GetValueJson())
		list = append(list, o)
	}
	return list
}

func keyValueTable(w io.Writer, items []*pb.KeyValue) {
	g := newGrid(w, "KEY", "VALUE")
	for _, item := range items {
		value := "(does not exist)"
		if item.GetExists() {
			value = string(item.GetValueJson())
		}
		g.row(item.GetKey(), value)
	}
	g.flush()
}
