// Package doctor checks the nodes, the participants and their databases, and suggests a fix for each problem.
package doctor

import (
	"context"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/clusterstatus"
	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Finding is the result of one check. The field comments appear in docs/reference/cli.md.
type Finding struct {
	About   string `json:"about"`   // cluster, or ROLE/NAME.
	Level   string `json:"level"`   // FINE, UNKNOWN, ADVICE or BROKEN.
	Subject string `json:"subject"` // What was checked.
	Message string `json:"message"` // What was found.
	Fix     string `json:"mend"`    // How to fix the problem; empty if FINE.
}

// The levels of a finding.
var (
	Fine    = pb.Finding_FINE.String()
	Unknown = pb.Finding_UNKNOWN.String()
	Advice  = pb.Finding_ADVICE.String()
	Broken  = pb.Finding_BROKEN.String()
)

// Examine runs all checks, and changes nothing. creds are the credentials of c, or nil without TLS.
func Examine(ctx context.Context, c *client.Client, s *clusterstatus.Status, creds *auth.Credentials) []Finding {
	// The other checks would each ask any one of these clusters, and blame its databases.
	if rivalry := s.Rivalry(); rivalry != "" {
		return []Finding{{"cluster", Broken, "recovery", rivalry, explain.KeepOneRecovery}}
	}

	answers, late := collectStatistics(ctx, c, s)
	participants := examineParticipants(ctx, c)
	alerts, err := c.ListAlerts(ctx)

	return slices.Concat(
		examineNodes(s, alerts.GetAlerts()),
		late,
		examineHosts(answers),
		examineAgents(answers),
		addAlerts(participants, alerts, err),
		[]Finding{examineCredentials(creds)},
		examineTrust(answers, creds),
	)
}

// collectStatistics leaves out the nodes that do not answer, which examineNodes reports, and those that answer too late.
func collectStatistics(ctx context.Context, c *client.Client, s *clusterstatus.Status) (_ []*pb.StatisticsResponse, late []Finding) {
	ctx, cancel := withQueryLimit(ctx)
	defer cancel()

	answers := make([]*pb.StatisticsResponse, len(s.Nodes))
	errs := make([]error, len(s.Nodes))
	explain.Concurrently(s.Nodes, func(i int, n client.NodeStatus) {
		if n.Err == nil {
			answers[i], errs[i] = c.Statistics(ctx, n.Address)
		}
	})

	for i, err := range errs {
		if isLate(err) {
			late = append(late, notChecked("node/"+s.Nodes[i].Status.GetNode(), "certificate and agents"))
		}
	}
	return slices.DeleteFunc(answers, func(answer *pb.StatisticsResponse) bool { return answer == nil }), late
}

// withQueryLimit keeps one slow node or participant from using up the command's time. A query gets a tenth of what is
// left, so a longer --deadline gives a large database the time that it needs.
func withQueryLimit(ctx context.Context) (context.Context, context.CancelFunc) {
	limit := explain.ParticipantTimeout
	if deadline, ok := ctx.Deadline(); ok {
		limit = max(limit, time.Until(deadline)/10)
	}
	return context.WithTimeout(ctx, limit)
}

// isLate reports whether a query has run out of time, without any other error. That does not show that anything is broken.
func isLate(err error) bool { return rpc.ReasonOf(err) == rpc.ReasonDeadline }

// notChecked returns the finding for a query that isLate.
func notChecked(about, subject string) Finding {
	return Finding{about, Advice, subject, "was not checked, because the time ran out", "allow more time, as with: concordat doctor --deadline 5m"}
}
