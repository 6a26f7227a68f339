package doctor

import (
	"cmp"
	"context"
	"maps"
	"path/filepath"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/clusterstatus"
	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// examineCredentials checks the credentials of this command. Servers report theirs by alerts.
func examineCredentials(creds *auth.Credentials) Finding {
	if creds == nil {
		return Finding{"cluster", Advice, "TLS", auth.InsecureWarning, "create credentials with 'concordat init', and restart all processes without --insecure"}
	}
	if err := creds.Problem(); err != nil {
		return Finding{"cluster", Advice, "credentials", err.Error(), auth.Remedy}
	}
	return Finding{"cluster", Fine, "credentials", creds.Path() + " is valid until " + creds.Expires().Format(time.DateOnly), ""}
}

// examineTrust names the processes that are behind this command's credentials in a change of CAs.
func examineTrust(ctx context.Context, c *client.Client, s *clusterstatus.Status, creds *auth.Credentials) (list []Finding) {
	if creds == nil {
		return nil
	}
	trusts := make([][]*pb.Trust, len(s.Nodes))
	explain.Concurrently(s.Nodes, func(i int, n client.NodeStatus) {
		if n.Err == nil {
			stats, _ := c.Statistics(ctx, n.Address) // a node that does not answer counts as unknown below
			trusts[i] = stats.GetTrusts()
		}
	})
	behind := map[string]string{}
	known := map[string]bool{}
	for _, t := range slices.Concat(trusts...) {
		id := t.GetIdentity()
		behind[id] = cmp.Or(behind[id], creds.Lag(auth.Trust{CAs: t.GetCas(), Issuer: t.GetIssuer()}))
		known[id] = known[id] || len(t.GetCas()) > 0
	}
	if creds.Rotating() {
		// The CA's directory has the identities that are not connected, also those without a file.
		dir := auth.Directory(filepath.Dir(creds.Path()))
		issued, _ := dir.Missing()
		files, _ := dir.List()
		for _, file := range files {
			issued = append(issued, file.Self().Identity)
		}
		for _, id := range issued {
			behind[id.String()] += ""
		}
	}
	for _, id := range slices.Sorted(maps.Keys(behind)) {
		if behind[id] != "" {
			list = append(list, Finding{id, Advice, "CA", behind[id], "install its current credentials before the next step of the CA's replacement"})
		} else if creds.Rotating() && !known[id] {
			list = append(list, Finding{id, Advice, "CA", "was not checked: it is not connected, or does not say which CAs it trusts",
				"make sure that it has its current credentials before the next step of 'concordat cert rotate-ca'"})
		}
	}
	return list
}
