package explain

import (
	"context"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// facts is what an explanation uses beside the transaction. Each part is missing if its query failed.
type facts struct {
	details    *pb.DetailsResponse
	registry   map[string]*pb.ParticipantInfo
	generation uint32 // of the cluster
	censuses   []Census
}

// mayLackDecision reports whether the undecided t belongs to an older generation, or has a branch at a participant that
// is quarantined for saying that the log is incomplete.
func (f facts) mayLackDecision(t *pb.TransactionResponse) bool {
	return t.GetAttempt().GetGeneration() < f.generation || slices.ContainsFunc(t.GetBranches(), func(b *pb.BranchStatus) bool {
		return f.registry[b.GetParticipant()].GetState() == "quarantined"
	})
}

// Transaction explains the transaction with the given id. An unknown id is not an error. With census, it also asks
// the participants for blocked sessions and unsubmitted application branches, which they tell only an operator.
func Transaction(ctx context.Context, c *client.Client, id string, census bool) (*Explanation, error) {
	t, err := c.Get(ctx, &pb.GetRequest{Id: id})
	lost := rpc.ReasonOf(err) == rpc.ReasonMayHaveCommitted
	unknown := rpc.ReasonOf(err) == rpc.ReasonNotFound
	if err != nil && !lost && !unknown {
		return nil, err
	}
	details, _ := c.Details(ctx, id)

	var e *Explanation
	switch {
	case lost:
		e = explainLost(id, rpc.FromError(err))
	case unknown:
		orphans, _ := Orphans(ctx, c)
		e = explainUnknown(id, orphans)
		if sessions, _ := ListSessions(ctx, c, &pb.SessionsRequest{IfRunning: id, Limit: rpc.MaxSessions}); e.describeRunning(sessions) {
			return e, nil // any report is of an earlier use of the id
		}
	default:
		e = explain(t, collectFacts(ctx, c, t, details, census), time.Now())
	}
	if census && err != nil {
		censuses, _ := CollectCensus(ctx, c, nil)
		e.describeRuns(censuses)
	}
	if e.decisionLost {
		evidence, err := c.Evidence(ctx, id)
		if err != nil {
			return nil, err
		}
		e.describeEvidence(evidence)
	}

	if reports, _ := c.ListReports(ctx, &pb.ListReportsRequest{Id: id, Limit: 1}); len(reports.GetTransactions()) > 0 {
		e.describeReport(reports.GetTransactions()[0])
		e.describeSlowRun(reports.GetTransactions()[0])
	}
	e.describeSlowDelivery()
	e.describeUnlisted(details.GetUnlistedAt())
	e.describeSplits(details.GetSplits())
	return e, nil
}

func collectFacts(ctx context.Context, c *client.Client, t *pb.TransactionResponse, details *pb.DetailsResponse, census bool) facts {
	f := facts{details: details, registry: map[string]*pb.ParticipantInfo{}}
	if Finished(t) {
		return f
	}
	all, _ := c.ListParticipants(ctx)
	for _, p := range all {
		f.registry[p.GetName()] = p
	}
	if t.GetState() == pb.State_STATE_PREPARING {
		soon, cancel := context.WithTimeout(ctx, 2*time.Second) // the console waits for this
		defer cancel()
		for _, n := range c.StatusAll(soon) {
			f.generation = max(f.generation, n.Status.GetGeneration())
		}
	}
	var holders []string // the participants that may hold its locks, and can say so
	for _, b := range t.GetBranches() {
		if b.GetSettled() == pb.Settled_SETTLED_UNSPECIFIED && f.registry[b.GetParticipant()].GetReachable() && !slices.Contains(holders, b.GetParticipant()) {
			holders = append(holders, b.GetParticipant())
		}
	}
	if census && len(holders) > 0 {
		f.censuses, _ = CollectCensus(ctx, c, holders)
	}
	return f
}
