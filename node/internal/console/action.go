package console

import (
	"context"
	"fmt"
	"net/http"
	"strings"

	"github.com/concordat-tx/concordat/internal/explain"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// act runs one of the actions in web/actions.js. The node that receives the call authorizes and audits it.
func act(ctx context.Context, c *client.Client, r *http.Request) (any, error) {
	var a struct{ Action, ID, Participant, Run, Node, Reason string }
	if err := decode(r, &a); err != nil {
		return nil, err
	}
	if strings.TrimSpace(a.Reason) == "" {
		return nil, rpc.FieldErrorf("reason", "an explanation for the audit log", "none")
	}
	if err := checkLeader(ctx, c); err != nil {
		return nil, err
	}

	ctx = access.WithReason(ctx, a.Reason)
	switch a.Action {
	case "abort":
		return reportState(c.Abort(ctx, &pb.AbortRequest{Id: a.ID, Message: "an operator asked for the abort"}))
	case "give-up":
		return reportState(c.Resolve(ctx, &pb.ResolveRequest{Id: a.ID, GiveUp: []string{a.Participant}}))
	case "acknowledge":
		return reportState(c.Resolve(ctx, &pb.ResolveRequest{Id: a.ID, Acknowledge: true}))
	case "decide-commit":
		return reportState(c.Resolve(ctx, &pb.ResolveRequest{Id: a.ID, Decision: pb.Outcome_COMMIT, Run: a.Run}))
	case "decide-abort":
		return reportState(c.Resolve(ctx, &pb.ResolveRequest{Id: a.ID, Decision: pb.Outcome_ABORT}))
	case "retry":
		resp, err := c.Retry(ctx, &pb.RetryRequest{Id: a.ID, Participant: a.Participant})
		return fmt.Sprintf("Transactions retried: %d.", resp.GetTransactions()), err
	case "transfer":
		resp, err := c.TransferLeadership(client.WithoutWaiting(ctx), a.Node) // a node that returns later must not become the leader by surprise
		return resp.GetLeader() + " is the leader.", err
	case "backup":
		return c.Backup(ctx)
	}
	return nil, rpc.FieldErrorf("action", "an action of the console", "%.32q", a.Action)
}

// checkLeader waits out an election, but not a lost quorum. It leaves any other error to the action.
func checkLeader(ctx context.Context, c *client.Client) error {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	if _, err := c.ListParticipants(ctx); rpc.ReasonOf(err) == rpc.ReasonNoLeader {
		return rpc.Errorf(rpc.ReasonNoLeader, "the cluster has no leader, so nothing was done. Check that a majority of its nodes is running")
	}
	return nil
}

// reportState returns the state after an action. An abort that comes too late, for example, finds COMMITTED.
// COMMITTING and ABORTING may have ended before the user reads the text, so it has the outcome instead.
func reportState(t *pb.TransactionResponse, err error) (any, error) {
	state := " is " + explain.StateName(t.GetState())
	if t.GetState() == pb.State_STATE_COMMITTING || t.GetState() == pb.State_STATE_ABORTING {
		state = " has the outcome " + explain.OutcomeName(t.GetOutcome())
	}
	return t.GetId() + state + explain.IfSet(", but %s", explain.Caveat(t)) + ".", err
}
