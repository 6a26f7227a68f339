package operator

import (
	"cmp"
	"context"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/node/internal/coordinator/census"
	"github.com/concordat-tx/concordat/node/internal/coordinator/dbwatch"
	"github.com/concordat-tx/concordat/node/internal/coordinator/interactive"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/coordinator/pause"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/node/internal/coordinator/transactions"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Resolver passes an operator's resolution to the parts that it concerns. It is safe for concurrent use.
type Resolver struct {
	State        *replicated.State
	Clients      *participants.Clients
	Transactions *transactions.Runner
	Census       *census.Census    // finds the branches that wait for an operator
	Runs         *interactive.Runs // acknowledges splits
	Databases    *dbwatch.Watchers // acknowledges lost commits
	Pauses       *pause.Pauses     // an operator's commit ends a pause
	Log          hclog.Logger
}

// Resolve records an operator's manual resolution: it gives up branches, acknowledges a heuristic outcome or
// replaces a lost decision.
func (o *Resolver) Resolve(ctx context.Context, req *pb.ResolveRequest) (transactions.View, error) {
	rec := o.State.Record(req.GetId())
	for _, name := range req.GetGiveUp() {
		if rec != nil && rec.BranchOf(name) < 0 {
			return transactions.View{}, rpc.FieldErrorf("give_up", "participants of the transaction", "%q", name)
		}
	}
	if err := o.State.Verify(ctx); err != nil {
		return transactions.View{}, err
	}
	if req.GetDecision() != pb.Outcome_OUTCOME_UNSPECIFIED {
		return o.resolveLost(ctx, req, rec)
	}
	if req.GetAcknowledge() {
		// The transaction may have lost branches, a split and a heuristic outcome. One command acknowledges them all.
		lost, err := o.Databases.AcknowledgeLostBranches(ctx, req.GetId())
		if err != nil {
			return transactions.View{}, err
		}
		split, err := o.Runs.AcknowledgeSplits(ctx, req.GetId())
		acknowledged := cmp.Or(split, lost)
		if done := acknowledged != nil && !acknowledged.NeedsOperator(); done || err != nil {
			return transactions.View{Record: acknowledged}, err
		}
	}
	return o.Transactions.LogResolution(ctx, req, rec)
}
