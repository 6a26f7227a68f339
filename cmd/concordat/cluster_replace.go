package main

import (
	"errors"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/internal/shell"
)

func newClusterReplaceCommand(a *app) *cobra.Command {
	return a.nodeCommand(&cobra.Command{
		Use:   "replace NODE ADDRESS --id ID --data-dir DIR --raft-listen host:port",
		Short: "Replace a member with a new node",
		Long: `Run a new node, with the flags of 'concordat server', and remove the member NODE. ADDRESS
is the gRPC address of any other member. To restart the new node, use 'concordat server',
which also completes an interrupted replacement.

If --id is NODE, the old process must be stopped. Use this when its data is lost, damaged
or outdated. Existing data moves to a subdirectory previous-TIME of --data-dir. The
certificates of NODE stay valid: if the old one may be compromised, issue a new one and
revoke the old serial number. With another --id, NODE is removed and revoked as soon as
the new node becomes a voter, and exits.`,
		Example: `  concordat cluster replace n3 127.0.0.1:7001 --id n3 --data-dir data/n3 \
      --listen 127.0.0.1:7003 --raft-listen 127.0.0.1:7103 --http-listen 127.0.0.1:7203`,
		Args: cobra.ExactArgs(2),
	})
}

// replaceAdvice returns lines with the commands that replace the node that cmd runs, after it has failed with err.
// member is the gRPC address of another member, if one is known.
func (a *app) replaceAdvice(cmd *cobra.Command, id, member string, err error) string {
	if refused, ok := errors.AsType[*cluster.RefusedError](err); ok {
		member = refused.RPCAddress
	}
	intro := "Otherwise, run this in place of the node's command:"
	if member == "" {
		intro = "Otherwise, run this in place of the node's command, with the gRPC address of another member:"
		member = "ADDRESS"
	}
	words := []string{"concordat cluster replace"}
	cmd.Flags().Visit(func(f *pflag.Flag) { // only those of the command line
		words = append(words, "--"+f.Name+"="+shell.Quote(flagValue(f)))
	})
	if address := shell.Quote(explain.Printable(member)); strings.HasPrefix(id, "-") {
		words = append(words, "--", id, address)
	} else {
		words = slices.Insert(words, 1, id, address)
	}

	lines := []string{
		"If a majority of the nodes has lost its data, see 'concordat cluster recover --help' instead.",
		"In Kubernetes, or wherever the node's command is fixed, it joins at a restart if its --peers name a member. " +
			"First give it an empty data directory, if it has none, and then run this as an operator on your own machine:",
		"  " + shell.Command("concordat cluster remove", id),
	}
	if !a.insecure {
		lines = append(lines, "  concordat access reinstate node/"+id)
	}
	lines = append(lines, intro, "  "+strings.Join(words, " "))
	return strings.Join(lines, "\n")
}
