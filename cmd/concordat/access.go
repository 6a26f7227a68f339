package main

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

func newAccessCommand(a *app) *cobra.Command {
	return group(&cobra.Command{
		Use:   "access",
		Short: "Set what clients may do, and revoke identities",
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
		Short: "Set what a client may do, or lower the role of an operator",
		Long: `Replace the grant of an identity. It applies to all of its certificates and tokens.
A client without a grant can use no participant and sees no transaction.

A client that may use a SQL participant can run any statement that the participant allows.
The ids of the transactions of client/NAME begin with NAME-, unless you choose another prefix.
One client's prefix must not be the start of another's.

--pause lets a client take consistent reports, and backup/NAME dumps and restore points.`,
		Example: `  concordat access grant client/shop --participant seats,payments --read seats
  concordat access grant backup/points --pause '*'
  concordat access grant operator/bob --role viewer
  concordat access grant client/shop --remove`,
		Args: cobra.ExactArgs(1),
	})
	req := &pb.Grant{}
	cmd.Flags().StringSliceVar(&req.Participants, "participant", nil, "participants that its transactions may use, or '*' for all")
	cmd.Flags().StringSliceVar(&req.Read, "read", nil, "KV participants that it may read outside of transactions, or '*' for all")
	cmd.Flags().StringSliceVar(&req.Pause, "pause", nil, "participants whose commits it may hold back briefly, or '*' for all")
	cmd.Flags().StringVar(&req.IdPrefix, "id-prefix", "", "restrict it to the transactions whose ids begin with this text, of at most 12 bytes (default NAME-)")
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

func newAuditCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "audit",
		Short: "List the actions of operators",
		Long: `List the audit log, newest record first. The cluster records an action before it runs,
and its result afterwards. If the result is unknown, the action is still running or its
node has failed; it may have taken effect. The cluster keeps the last 10,000 records.`,
		Example: `  concordat audit
  concordat audit --limit 1000 -o jsonl`,
	}
	req := &pb.ListAuditRequest{}
	cmd.Flags().Uint32Var(&req.Limit, "limit", 100, "maximum number of records, up to 1000")
	cmd.Flags().Uint64Var(&req.Before, "before", 0, "only records with a lower number than this")
	return a.query(cmd, func(ctx context.Context, c *client.Client, _ []string) (*output, error) {
		resp, err := c.ListAudit(ctx, req)
		records := resp.GetRecords()
		t := table("NUMBER", "TIME", "CALLER", "METHOD", "RESULT", "REASON", "RECORDER", "REQUEST")
		for _, r := range records {
			result, _, _ := strings.Cut(r.GetResult(), ":") // JSON has the message too
			t.row(r.GetNumber(), timeText(r.GetTime()), r.GetCaller(), r.GetMethod(), cmp.Or(result, "unknown"), r.GetReason(), r.GetRecorder(), r.GetRequest())
		}
		out := &output{value: resp, lines: mapped(records, jsonValue), text: t}
		if resp.GetMore() {
			out.note = line("For older records, add --before %d.", records[len(records)-1].GetNumber())
		}
		return out, err
	})
}
