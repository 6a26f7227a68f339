package main

import (
	"context"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newTokenCommand(a *app) *cobra.Command {
	return group(&cobra.Command{
		Use:     "token",
		Short:   "Create and revoke bearer tokens for HTTP",
		Long:    "Create and revoke bearer tokens for HTTP. 'concordat access list' lists them.",
		Example: "  concordat token create viewer/prometheus",
	}, newTokenCreateCommand(a), newTokenRevokeCommand(a))
}

func newTokenCreateCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "create IDENTITY",
		Short: "Create a token and print its secret",
		Long: `Create a token for client/NAME, viewer/NAME or operator/NAME, and print its secret.
The cluster stores only a hash, so it cannot show the secret again. Send the secret in the
header 'Authorization: Bearer SECRET'. A client also needs 'concordat access grant'.`,
		Example: `  concordat token create viewer/prometheus
  concordat token create client/shop --lifetime 24h`,
		Args: cobra.ExactArgs(1),
	})
	lifetime := cmd.Flags().Duration("lifetime", access.DefaultTokenLifetime, "how long the token is valid")
	return a.query(cmd, func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		resp, err := c.CreateToken(ctx, &pb.CreateTokenRequest{Identity: args[0], Lifetime: durationpb.New(*lifetime)})
		return show(resp, line("%s", resp.GetSecret())), err
	})
}

func newTokenRevokeCommand(a *app) *cobra.Command {
	return a.query(a.audited(&cobra.Command{
		Use:     "revoke ID",
		Short:   "Revoke a token, by its id or its secret",
		Example: "  concordat token revoke k3xq7mzp2bdr --reason 'found in a log'",
		Args:    cobra.ExactArgs(1),
	}), func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		token, err := c.RevokeToken(ctx, &pb.RevokeTokenRequest{Id: args[0]})
		return show(token, line("Revoked: token %s of %s", token.GetId(), token.GetIdentity())), err
	})
}
