package main

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newAccessCommand(a *app) *cobra.Command {
	return group(&cobra.Command{
		Use:   "access",
		Short: "Manage permissions and revoke identities",
		Example: `  concordat access grant client/shop --participant seats,payments
  concordat access list`,
	}, newAccessListCommand(a), newAccessGrantCommand(a), newAccessRevokeCommand(a), newAccessReinstateCommand(a))
}

func newAccessListCommand(a *app) *cobra.Command {
	return a.query(&cobra.Command{
		Use:     "list",
		Short:   "List the grants, tokens and revocations",
		Example: "  concordat access list -o json",
	}, func(ctx context.Context, c *client.Client, _ []string) (*output, error) {
		p, err := c.GetPolicy(ctx, &pb.GetPolicyRequest{})
		t := line("Trust domain: %s\n", dash(p.GetTrustDomain())).grants(p.GetGrants()...)
		t.line("").header("TOKEN", "IDENTITY", "EXPIRES", "CREATOR")
		for _, token := range p.GetTokens() {
			t.row(token.GetId(), token.GetIdentity(), timeText(token.GetExpiresAt()), token.GetCreator())
		}
		return show(p, t.line("\nRevoked: %s", dash(strings.Join(p.GetRevoked(), ", ")))), err
	})
}

// grants adds a table of grants.
func (t *text) grants(list ...*pb.Grant) *text {
	t.header("IDENTITY", "ROLE", "PARTICIPANTS", "READ", "PAUSE", "ID PREFIX")
	for _, g := range list {
		role, _, _ := strings.Cut(g.GetIdentity(), "/")
		prefix := cmp.Or(when(g.GetAllIds(), "(all ids)"), g.GetIdPrefix())
		t.row(g.GetIdentity(), cmp.Or(g.GetRole(), role), strings.Join(g.GetParticipants(), ","), strings.Join(g.GetRead(), ","), strings.Join(g.GetPause(), ","), prefix)
	}
	return t
}

func newAccessGrantCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "grant IDENTITY",
		Short: "Set a client's permissions, or restrict an operator's role",
		Long: `Replace the grant of an identity. It applies to all of its certificates and tokens. A
client without a grant cannot use any participant or see any transaction.

A client that may use a SQL participant can run any statement that the participant allows.
The transaction ids of client/NAME must start with NAME-, unless you choose another
prefix. The prefixes of two clients must not overlap.

--pause allows a client to run consistent reports, and backup/NAME to create dumps and
restore points.`,
		Example: `  concordat access grant client/shop --participant seats,payments --read seats
  concordat access grant backup/points --pause '*'
  concordat access grant operator/bob --role viewer
  concordat access grant client/shop --remove`,
		Args: cobra.ExactArgs(1),
	})
	req := &pb.Grant{}
	cmd.Flags().StringSliceVar(&req.Participants, "participant", nil, "participants that its transactions may use, or '*' for all")
	cmd.Flags().StringSliceVar(&req.Read, "read", nil, "KV participants that it may read outside of transactions, or '*' for all")
	cmd.Flags().StringSliceVar(&req.Pause, "pause", nil, "participants whose commits it may pause briefly, or '*' for all")
	cmd.Flags().StringVar(&req.IdPrefix, "id-prefix", "", "restrict it to transaction ids with this prefix, at most 12 bytes (default NAME-)")
	cmd.Flags().BoolVar(&req.AllIds, "all-ids", false, "instead of a prefix: let it see and abort the transactions of all clients")
	cmd.Flags().StringVar(&req.Role, "role", "", "lower the role of an operator to viewer or client")
	remove := cmd.Flags().Bool("remove", false, "remove the grant; an operator gets its role back")
	return a.query(cmd, func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		if *remove == slices.ContainsFunc([]string{"participant", "read", "pause", "id-prefix", "all-ids", "role"}, cmd.Flags().Changed) {
			return nil, usageErrorf("specify either --remove, or at least one of --participant, --read, --pause, --id-prefix, --all-ids and --role")
		}
		req.Identity = args[0]
		grant, err := c.SetGrant(ctx, req)
		return show(grant, new(text).grants(grant)), err
	})
}

func newAccessRevokeCommand(a *app) *cobra.Command {
	cmd := a.audited(&cobra.Command{
		Use:   "revoke IDENTITY | --serial NUMBER",
		Short: "Revoke an identity or one certificate",
		Long: `Revoke all certificates and tokens of an identity, including future ones, or with
--serial one certificate. Nodes and participants close its connections and reject it.

To replace a stolen key without an outage, install a new certificate first, then revoke
the serial number of the old one. Revoking a serial number cannot be undone.`,
		Example: `  concordat access revoke operator/eve --reason 'left the company'
  concordat access revoke --serial 5f0c1d9e27b4a8c3`,
		Args: cobra.MaximumNArgs(1),
	})
	serial := cmd.Flags().String("serial", "", "serial number of a certificate, in hexadecimal")
	return a.query(cmd, func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		if (len(args) == 1) == (*serial != "") {
			return nil, usageErrorf("specify either IDENTITY or --serial NUMBER")
		}
		r, err := c.Revoke(ctx, &pb.Revocation{Identity: optionalArg(args), Serial: *serial})
		return show(r, line("Revoked: %s", cmp.Or(r.GetIdentity(), "certificate "+r.GetSerial()))), err
	})
}

func newAccessReinstateCommand(a *app) *cobra.Command {
	return a.query(a.audited(&cobra.Command{
		Use:     "reinstate IDENTITY",
		Short:   "Undo the revocation of an identity",
		Example: "  concordat access reinstate client/shop",
		Args:    cobra.ExactArgs(1),
	}), func(ctx context.Context, c *client.Client, args []string) (*output, error) {
		r, err := c.Reinstate(ctx, &pb.Revocation{Identity: args[0]})
		return show(r, line("Reinstated: %s", r.GetIdentity())), err
	})
}
