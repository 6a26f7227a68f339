package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
)

const (
	// nodesVariable is the environment variable with the default of --nodes.
	nodesVariable = "CONCORDAT_NODES"
	// operatorVariable has the credentials of the commands that are clients of the cluster. For them it takes precedence
	// over CONCORDAT_CREDENTIALS, which the libraries read too. So one shell can serve an operator and an application.
	operatorVariable = "CONCORDAT_OPERATOR_CREDENTIALS"
	// httpNodesVariable tells the libraries the URLs of the nodes. This program does not read it.
	httpNodesVariable = "CONCORDAT_HTTP_NODES"
	// signingKeysVariable has the keys with which the libraries sign their headers. This program does not read it either.
	signingKeysVariable = "CONCORDAT_SIGNING_KEYS"
	// defaultNode is the default listen address of a node.
	defaultNode = "127.0.0.1:7001"

	// hintAfter is how long a command waits in silence before it checks that it has the address of a node.
	hintAfter = 2 * time.Second
)

// query makes cmd print the output of run, which it calls through withClient. It returns cmd.
func (a *app) query(cmd *cobra.Command, run func(ctx context.Context, c *client.Client, args []string) (*output, error)) *cobra.Command {
	a.clientFlags(cmd)
	return a.printing(cmd, func(args []string) (*output, error) {
		return a.withClient(cmd, func(ctx context.Context, c *client.Client) (*output, error) { return run(ctx, c, args) })
	})
}

// audited adds --reason to a command that the audit log records, and returns it.
func (a *app) audited(cmd *cobra.Command) *cobra.Command {
	cmd.Flags().StringVar(&a.reason, "reason", "", "why you do this, for the audit log")
	return cmd
}

// clientFlags adds the flags that withClient uses.
func (a *app) clientFlags(cmd *cobra.Command) {
	a.nodesFlags(cmd)
	cmd.Flags().DurationVar(&a.deadline, "deadline", rpc.DefaultDeadline, "how long to wait for the cluster's response")
	setting(cmd.Flags(), "deadline")
}

// withClient calls run with a new client and a context that expires after --deadline.
func (a *app) withClient(cmd *cobra.Command, run func(ctx context.Context, c *client.Client) (*output, error)) (*output, error) {
	if a.deadline <= 0 {
		return nil, usageErrorf("--deadline: must be more than 0, got %s", a.deadline)
	}
	creds, err := a.clientCredentials()
	if err != nil {
		return nil, err
	}
	c, err := client.New(a.addresses(), rpc.WithCredentials(creds))
	if err != nil {
		return nil, usageErrorf("--nodes (or %s): %w", nodesVariable, err)
	}
	defer c.Close()
	ctx, cancel := context.WithTimeout(cmd.Context(), a.deadline)
	var hint sync.WaitGroup
	defer hint.Wait()
	defer cancel()

	hint.Go(func() { a.hintIfNoNodeAnswers(ctx, creds) })
	return run(access.WithReason(ctx, a.reason), c)
}

// hintIfNoNodeAnswers tells the user why a command is silent. The command itself keeps trying until its deadline,
// because the nodes may be starting.
func (a *app) hintIfNoNodeAnswers(ctx context.Context, creds *auth.Credentials) {
	if retry.Sleep(ctx, hintAfter) != nil {
		return
	}
	c, err := client.New(a.addresses(), rpc.WithCredentials(creds))
	if err != nil {
		return
	}
	defer c.Close()

	exists := func(n client.NodeStatus) bool { return rpc.ReasonOf(n.Err) != rpc.ReasonUnreachable }
	if !slices.ContainsFunc(c.StatusAll(ctx), exists) && ctx.Err() == nil {
		fmt.Fprint(a.stderr, line("concordat: warning: no node answers at %s; still trying. If the nodes are elsewhere, set --nodes or %s, "+
			"or load the variables that 'concordat dev' has printed", strings.Join(a.addresses(), ", "), nodesVariable))
	}
}

// nodesFlags adds the flags that say how to reach the cluster.
func (a *app) nodesFlags(cmd *cobra.Command) {
	a.tlsFlags(cmd)
	cmd.Flags().StringSliceVar(&a.nodes, "nodes", nil,
		"addresses of some or all nodes, host:port,… (default: $"+nodesVariable+", or "+defaultNode+")")
	setting(cmd.Flags(), "nodes")
}

// addresses returns --nodes or, if it is empty, defaultNode.
func (a *app) addresses() []string {
	if len(a.nodes) == 0 {
		return []string{defaultNode}
	}
	return mapped(a.nodes, strings.TrimSpace)
}

// checkNodes validates the addresses of --nodes.
func (a *app) checkNodes() (err error) {
	for _, address := range a.addresses() {
		err = errors.Join(err, rpc.CheckAddress("--nodes", address))
	}
	return err
}

func (a *app) tlsFlags(cmd *cobra.Command) {
	cmd.Flags().StringVar(&a.credentials, "credentials", "", "`path` of a credentials file, of a directory with tls.crt, tls.key and ca.crt, or of one with a CA (default: concordat in the user's configuration directory)")
	cmd.Flags().BoolVar(&a.insecure, "insecure", false, "turn TLS and access control off; all processes of a cluster must agree on this")
	setting(cmd.Flags(), "credentials", "insecure")
}

// clientCredentials returns the credentials of a client command, or nil with --insecure.
func (a *app) clientCredentials() (*auth.Credentials, error) {
	if a.insecure {
		return nil, nil
	}
	// A server that was started just before may still be creating them.
	for deadline := time.Now().Add(time.Second); ; time.Sleep(20 * time.Millisecond) {
		if creds, err := auth.Find(a.credentials); !errors.Is(err, fs.ErrNotExist) || time.Now().After(deadline) {
			return creds, err
		}
	}
}

// hide omits flags from the help.
func hide(flags *pflag.FlagSet, names ...string) {
	for _, name := range names {
		flags.Lookup(name).Hidden = true
	}
}

// flagValue returns the value of f as it is written on a command line.
func flagValue(f *pflag.Flag) string {
	if list, ok := f.Value.(pflag.SliceValue); ok {
		return strings.Join(list.GetSlice(), ",")
	}
	return f.Value.String()
}

// optionalArg returns the only argument, or "" if there is none.
func optionalArg(args []string) string { return strings.Join(args, "") }
