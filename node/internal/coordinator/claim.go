package coordinator

import (
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/rpc/retry"
)

// logClaim logs that a participant's fence is ahead of the log, and returns the error for the call that found it.
// A first claim starts a generation: new attempts then sort above all that participants have seen, and branches of
// older generations are left to an operator. A second claim quarantines the participant (ADR 0028).
func (l *Leadership) logClaim(participant string, d *pb.DescribeResponse) error {
	claim := fmt.Sprintf("generation %d, term %d, attempts below %s", d.GetGeneration(), d.GetTerm(), rpc.AttemptFrom(d.GetFloor()))
	r, err := l.proposeGeneration(&fsmpb.Command{Kind: &fsmpb.Command_Claim{Claim: &fsmpb.Claim{
		Participant: participant, Description: claim, Generation: l.generation, SeenGeneration: d.GetGeneration(),
	}}})
	if err != nil || r.Participant == nil || r.Participant.Quarantine == nil {
		return NotLeader(l.Replica)
	}
	p := l.client(participant)
	p.compared.Store(false)
	p.refresh()
	for _, t := range l.all() {
		if t.resumed {
			t.post(t.stopIfLost)
		}
	}
	return rpc.QuarantinedError(participant)
}

// stopIfLost drops the driver if the decision now belongs to an operator. Its timeout would abort the transaction.
func (t *transaction) stopIfLost(time.Duration) []twophase.Effect {
	if t.l.decisionLost(t.shared.rec) {
		t.shared.driver = nil
		for i := range t.handler.branches {
			t.handler.branches[i].inFlight = nil
		}
	}
	return nil
}

// AcknowledgeClaim clears a participant's claims of lost history. It does not call the participant.
func (l *Leadership) AcknowledgeClaim(ctx context.Context, req *pb.AcknowledgeClaimRequest) (*pb.ParticipantInfo, error) {
	if err := l.Verify(ctx); err != nil {
		return nil, err
	}
	if l.participant(req.GetName()) == nil {
		return nil, rejectionError(&fsm.Rejection{Kind: fsm.KindParticipantUnknown, Detail: req.GetName()}, "")
	}
	r, err := l.proposeGeneration(&fsmpb.Command{Kind: &fsmpb.Command_AcknowledgeClaim{AcknowledgeClaim: &fsmpb.AcknowledgeClaim{
		Participant: req.GetName(), LiftQuarantine: req.GetLiftQuarantine(),
	}}})
	switch {
	case err != nil:
		return nil, rpc.Errorf(rpc.ReasonOutcomeUnknown, "it is not known whether the command was applied; run it again: %w", err)
	case r.Rejection != nil:
		return nil, rejectionError(r.Rejection, "")
	}
	return l.participantInfo(r.Participant), nil
}

// proposeGeneration logs a command that may start a generation. If it does, this leadership ends, and Lead starts
// the next. No caller can cancel it, because the leadership must not outlive its generation.
func (l *Leadership) proposeGeneration(c *fsmpb.Command) (fsm.Result, error) {
	l.claiming <- struct{}{}
	defer func() { <-l.claiming }()
	l.ending.Store(true)
	for ; l.ctx.Err() == nil; retry.Sleep(l.ctx, probePause) {
		r, err := l.Replica.Propose(l.ctx, c)
		if err != nil {
			continue
		}
		if l.outdated() {
			l.end()
		} else {
			l.ending.Store(false)
		}
		return r, nil
	}
	return fsm.Result{}, NotLeader(l.Replica)
}

// outdated reports whether a newer generation has been applied.
func (l *Leadership) outdated() bool { return read(l, (*fsm.Machine).Generation) != l.generation }

// disputedBelow returns the attempt below which a quarantined participant says that the log is incomplete, or zero.
func (l *Leadership) disputedBelow() (below fsm.Attempt) {
	for _, p := range l.registered() {
		if p.Quarantine != nil && below.Less(p.Quarantine.Since) {
			below = p.Quarantine.Since
		}
	}
	return below
}

// disputed reports whether rec has a branch at a quarantined participant and began before the term of its claim.
func (l *Leadership) disputed(rec *fsm.Txn) bool {
	return rec.Attempt.Term < l.Term && slices.ContainsFunc(rec.Branches, func(b fsm.Branch) bool {
		p := l.participant(b.Participant)
		return p != nil && p.Quarantine != nil && rec.Attempt.Less(p.Quarantine.Since)
	})
}

// claimAlerts returns the alerts about the claims in a participant's record.
func claimAlerts(p *fsm.Participant) (alerts []*pb.Alert) {
	if p.Claim != "" {
		alerts = append(alerts, newAlert(alertHistory, p.Name,
			"participant "+p.Name+" has recorded more than the nodes' logs had ("+p.Claim+"), so a new generation has begun",
			"if the nodes were restored from older data, settle what the alert lost_decision names; if not, revoke and remove the participant; "+
				"then run 'concordat participants acknowledge "+p.Name+"'"))
	}
	if p.Quarantine != nil {
		alerts = append(alerts, newAlert(alertQuarantined, p.Name,
			"participant "+p.Name+" claimed a second time that the nodes' logs lack history ("+p.Quarantine.Claim+"); it is not called, and its transactions are refused",
			"if the nodes were restored from older data again, run 'concordat participants acknowledge "+p.Name+" --lift-quarantine' at once; "+
				"if not, run 'concordat access revoke participant/"+p.Name+"' and 'concordat participants remove "+p.Name+" --give-up'"))
	}
	return alerts
}

// supersededError means that a participant follows a newer generation. The cluster may have been recovered without
// these nodes, so they must not start a still newer one and take the participant back.
type supersededError struct{ theirs, ours uint32 }

func (e supersededError) Error() string {
	return fmt.Sprintf("follows generation %d, and these nodes are of generation %d", e.theirs, e.ours)
}

// advice proposes a recovery only for a plausible generation. Any other would use up the generation numbers.
func (e supersededError) advice() string {
	if e.theirs-e.ours > maxGenerationStep || e.theirs == math.MaxUint32 {
		return "no restore explains that generation, so the participant's journal is damaged or false: repair it, or revoke and remove the participant"
	}
	return fmt.Sprintf("if the cluster was recovered or restored elsewhere, stop these nodes; "+
		"if they have the newest data, stop them and run 'concordat cluster recover --generation %d' on one; "+
		"if there was no recovery or restore, revoke and remove the participant", e.theirs+1)
}
