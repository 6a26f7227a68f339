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

// reportState returns the state after an action. An abort that comes too late, for example, finds COMMITTED.
func reportState(t *pb.TransactionResponse, err error) (any, error) {
	return t.GetId() + " is " + explain.StateName(t.GetState()) + explain.IfSet(", but %s", explain.Caveat(t)) + ".", err
}
