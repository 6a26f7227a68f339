// Package doctor checks the nodes, the participants and their databases, and suggests a fix for each problem.
package doctor

import (
	"context"
	"slices"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/clusterstatus"
	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Finding is the result of one check. The field comments appear in docs/reference/cli.md.
type Finding struct {
	About   string `json:"about"`   // cluster, or ROLE/NAME.
	Level   string `json:"level"`   // FINE, ADVICE or BROKEN.
	Subject string `json:"subject"` // What was checked.
	Message string `json:"message"` // What was found.
	Fix     string `json:"mend"`    // How to fix the problem; empty if FINE.
}

// The levels of a finding.
var (
	Fine   = pb.Finding_FINE.String()
	Advice = pb.Finding_ADVICE.String()
	Broken = pb.Finding_BROKEN.String()
)

// Examine runs all checks, and changes nothing. creds are the credentials of c, or nil without TLS.
func Examine(ctx context.Context, c *client.Client, s *clusterstatus.Status, creds *auth.Credentials) []Finding {
	answers := collectStatistics(ctx, c, s)
	return slices.Concat(
		examineNodes(s),
		examineHosts(answers),
		examineAgents(answers),
		examineParticipants(ctx, c),
		[]Finding{examineCredentials(creds)},
		examineTrust(answers, creds),
	)
}

// collectStatistics leaves out the nodes that do not answer, which examineNodes reports.
func collectStatistics(ctx context.Context, c *client.Client, s *clusterstatus.Status) []*pb.StatisticsResponse {
	answers := make([]*pb.StatisticsResponse, len(s.Nodes))
	explain.Concurrently(s.Nodes, func(i int, n client.NodeStatus) {
		if n.Err == nil {
			answers[i], _ = c.Statistics(ctx, n.Address)
		}
	})
	return slices.DeleteFunc(answers, func(answer *pb.StatisticsResponse) bool { return answer == nil })
}
