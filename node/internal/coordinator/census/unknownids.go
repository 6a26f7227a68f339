package census

import (
	"context"
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/node/internal/coordinator/alert"
	"github.com/concordat-tx/concordat/node/internal/coordinator/history"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc"
)

// Locate annotates e, an error about a transaction id, with the participants at which that id is prepared. It returns e.
func (c *Census) Locate(ctx context.Context, e *rpc.Error) *rpc.Error {
	if !replicated.Read(c.State, (*fsm.Machine).IDsLost) && !c.Alerts.Fires(alert.LostDecision) && !c.History.LossClaimed(ctx) {
		return e // it is not worth asking the participants
	}
	waiting, silent := c.FindWaiting(ctx, e.Txn)
	var holders []string
	for _, b := range waiting {
		holders = append(holders, b.GetBranch().GetParticipant())
	}
	holders = slices.Compact(holders)
	e.Details = map[string]string{}
	if len(holders) > 0 {
		e.Details[rpc.DetailPreparedAt] = strings.Join(holders, ",")
		e.Message += ". It is prepared at " + strings.Join(holders, ", ") + " and waits for an operator: see '" + shell.Command("concordat tx explain", e.Txn) + "'"
	}
	if len(silent) > 0 {
		e.Details[rpc.DetailSilent] = strings.Join(silent, ",")
		e.Message += ". It may be prepared at " + strings.Join(silent, ", ") + ", which did not answer"
	}
	return e
}

// CheckUnknown returns MAY_HAVE_COMMITTED for an id that is not in the log, if the log may have lost ids or a participant
// holds a branch of it for an operator.
func (c *Census) CheckUnknown(ctx context.Context, id string) error {
	if e := c.Locate(ctx, history.MayHaveCommitted(id, nil)); replicated.Read(c.State, (*fsm.Machine).IDsLost) || c.History.LossClaimed(ctx) || e.Details[rpc.DetailPreparedAt] != "" {
		return e
	}
	return nil
}

// ForgetLostIDs clears fsm.Machine.IDsLost once nothing has waited for an operator for a whole retention period. By
// then, the lost ids would have been forgotten anyway (P8).
func (c *Census) ForgetLostIDs() {
	if !replicated.Read(c.State, (*fsm.Machine).IDsLost) {
		return
	}
	if c.Alerts.Fires(alert.LostDecision) || slices.ContainsFunc(c.State.Registered(), (*fsm.Participant).Detached) {
		c.waited = c.State.Now()
	}
	// A participant that is down, or that reports no alerts, may still hold a lost branch.
	if c.State.Now()-c.waited < c.RetentionAge || slices.ContainsFunc(c.State.Registered(), c.MayHoldWaiting) {
		return
	}
	if _, err := c.State.Replica.Propose(c.State.Ctx, &fsmpb.Command{Kind: &fsmpb.Command_Forget{Forget: &fsmpb.Forget{LostIdsBefore: c.State.Generation}}}); err == nil {
		c.Log.Info("the ids of the lost history have passed out of retention; an unknown id counts as new again")
	}
}
