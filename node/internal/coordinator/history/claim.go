package history

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/node/internal/coordinator/alert"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// proposeAgainAfter is the delay between retries in proposeGeneration.
const proposeAgainAfter = 100 * time.Millisecond

// logClaim logs that a participant's fence is ahead of the log, and returns the error for the call that found it.
// A first claim starts a generation: new attempts then sort above all that participants have seen, and branches of
// older generations are left to an operator. A second claim quarantines the participant (P14).
func (h *Checker) logClaim(participant string, d *pb.DescribeResponse) error {
	claim := fmt.Sprintf("generation %d, term %d, attempts below %s", d.GetGeneration(), d.GetTerm(), rpc.AttemptFrom(d.GetFloor()))
	r, err := h.proposeGeneration(&fsmpb.Command{Kind: &fsmpb.Command_Claim{Claim: &fsmpb.Claim{
		Participant: participant, Description: claim, Generation: h.State.Generation, SeenGeneration: d.GetGeneration(),
	}}})
	if err != nil || r.Participant == nil || r.Participant.Quarantine == nil {
		return replicated.NotLeader(h.State.Replica)
	}
	p := h.Clients.Get(participant)
	p.ForgetComparison()
	p.Refresh()
	h.OnQuarantine()
	return rpc.QuarantinedError(participant)
}

// AcknowledgeClaim clears a participant's claims of lost history. It does not call the participant.
func (h *Checker) AcknowledgeClaim(ctx context.Context, req *pb.AcknowledgeClaimRequest) (*pb.ParticipantInfo, error) {
	if err := h.State.Verify(ctx); err != nil {
		return nil, err
	}
	if h.State.Participant(req.GetName()) == nil {
		return nil, replicated.RejectionError(&fsm.Rejection{Kind: fsm.KindParticipantUnknown, Detail: req.GetName()}, "")
	}
	r, err := h.proposeGeneration(&fsmpb.Command{Kind: &fsmpb.Command_AcknowledgeClaim{AcknowledgeClaim: &fsmpb.AcknowledgeClaim{
		Participant: req.GetName(), LiftQuarantine: req.GetLiftQuarantine(),
	}}})
	switch {
	case err != nil:
		return nil, rpc.Errorf(rpc.ReasonOutcomeUnknown, "it is not known whether the command was applied; run it again: %w", err)
	case r.Rejection != nil:
		return nil, replicated.RejectionError(r.Rejection, "")
	}
	return h.Clients.Info(r.Participant), nil
}

// proposeGeneration logs a command that may start a generation. If it does, this leadership ends, and Lead starts
// the next. No caller can cancel it, because the leadership must not outlive its generation.
func (h *Checker) proposeGeneration(c *fsmpb.Command) (fsm.Result, error) {
	h.claiming <- struct{}{}
	defer func() { <-h.claiming }()
	h.ending.Store(true)
	for ; h.State.Ctx.Err() == nil; retry.Sleep(h.State.Ctx, proposeAgainAfter) {
		r, err := h.State.Replica.Propose(h.State.Ctx, c)
		if err != nil {
			continue
		}
		if h.outdated() {
			h.End()
		} else {
			h.ending.Store(false)
		}
		return r, nil
	}
	return fsm.Result{}, replicated.NotLeader(h.State.Replica)
}

// outdated reports whether a newer generation has been applied.
func (h *Checker) outdated() bool {
	return replicated.Read(h.State, (*fsm.Machine).Generation) != h.State.Generation
}

// LossClaimed reports whether a participant that the caller may use says that the log is incomplete: it is quarantined,
// or follows a newer generation. The cluster has not started a generation for such a claim, so a since value cannot
// prove that an id is new. The claim may be false, so it does not affect other callers.
func (h *Checker) LossClaimed(ctx context.Context) bool {
	return slices.ContainsFunc(h.State.Registered(), func(p *fsm.Participant) bool {
		return (p.Quarantine != nil || h.Clients.Get(p.Name).Superseded()) && access.CallerOf(ctx).SeesParticipant(p.Name)
	})
}

// MayHaveCommitted returns the error for an id that may have committed in a lost history. rec is the record of an
// aborted try since then, or nil.
func MayHaveCommitted(id string, rec *fsm.Txn) *rpc.Error {
	e := rpc.TxnErrorf(id, rpc.ReasonMayHaveCommitted, "transaction %s may have committed in a history that the cluster no longer has. "+
		"Do not submit its work under a new id before you have checked the participants' data", id)
	if rec != nil {
		e.Message += ". Its latest try was aborted"
		if text := rec.Reason.Message; text != "" {
			e.Message += ": " + text
		}
	}
	return e
}

// Alerts returns the alerts about the claims that no operator has acknowledged.
func (h *Checker) Alerts() (alerts []*pb.Alert) {
	for _, p := range replicated.Read(h.State, (*fsm.Machine).Participants) {
		alerts = append(alerts, claimAlerts(p)...)
	}
	return alerts
}

// claimAlerts returns the alerts about the claims in a participant's record.
func claimAlerts(p *fsm.Participant) (alerts []*pb.Alert) {
	if p.Claim != "" {
		alerts = append(alerts, alert.New(alert.HistoryLost, p.Name,
			"participant "+p.Name+" has recorded more than the nodes' logs had ("+p.Claim+"), so a new generation has begun",
			"if the nodes were restored from older data, settle what the alert lost_decision names; if not, revoke and remove the participant; "+
				"then run '"+shell.Command("concordat participants acknowledge", p.Name)+"'"))
	}
	if p.Quarantine != nil {
		alerts = append(alerts, alert.New(alert.Quarantined, p.Name,
			"participant "+p.Name+" claimed a second time that the nodes' logs lack history ("+p.Quarantine.Claim+"); it is not called, and its transactions are refused",
			"if the nodes were restored from older data again, run '"+shell.Command("concordat participants acknowledge", p.Name, "--lift-quarantine")+"' at once; "+
				"if not, run 'concordat access revoke participant/"+p.Name+"' and '"+shell.Command("concordat participants remove", p.Name, "--give-up")+"'"))
	}
	return alerts
}
