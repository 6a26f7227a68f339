package coordinator

import (
	"cmp"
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

// compareTimeout is how long a new leader waits for the first probe of each participant.
const compareTimeout = 250 * time.Millisecond

// presumeAbortAfter is how long a new leader waits for the remaining participants before it answers ABORT about an
// attempt that is not in its log.
const presumeAbortAfter = 2 * time.Second

// maxGenerationStep keeps a participant from exhausting the generation numbers with one false report.
const maxGenerationStep = 1000

// awaitProbes waits up to timeout for the first probe of each participant.
func (l *Leadership) awaitProbes(ctx context.Context, timeout time.Duration, participants []*fsm.Participant) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var clients []*participantClient
	for _, p := range participants {
		clients = append(clients, l.client(p.Name)) // starts the probes, which run concurrently
	}
	for _, p := range clients {
		select {
		case <-p.probed:
		case <-ctx.Done():
		}
	}
}

// historyUnchecked reports whether a participant has shown that the log is old, or this leader still waits for one
// that may show it.
func (l *Leadership) historyUnchecked() bool {
	return l.ending.Load() || l.now() < presumeAbortAfter && slices.ContainsFunc(l.registered(), func(p *fsm.Participant) bool {
		return !p.Detached() && p.Quarantine == nil && !l.client(p.Name).compared.Load()
	})
}

// compareHistory checks the log against the fence that a participant has stored. If the log is older, it logs the
// participant's claim and returns an error.
func (l *Leadership) compareHistory(participant string, d *pb.DescribeResponse) error {
	if read(l, (*fsm.Machine).Generation) != l.generation {
		return NotLeader(l.Replica)
	}
	l.mu.Lock()
	p := cmp.Or(l.clients[participant], &participantClient{}) // one that is registering may have no client yet
	l.mu.Unlock()
	// A participant registered during this leadership may have seen this term under an earlier name.
	first := p.createdBeforeReady && !p.sent.Load()
	if !l.logIsOlderThan(d, first) {
		p.compared.Store(true)
		p.superseded.Store(false)
		return nil
	}
	// The fence may come from a newer leader. In that case this node is deposed, and no history is lost.
	if err := l.Verify(l.ctx); err != nil {
		return err
	}
	// A detached participant gets here only by registering, so an operator has moved it to this restored cluster.
	if r := l.participant(participant); d.GetGeneration() > l.generation && (r == nil || !r.Detached() || d.GetGeneration()-l.generation > maxGenerationStep) {
		p.compared.Store(false)
		p.superseded.Store(true)
		return rpc.Errorf(rpc.ReasonWrongGeneration, "%w", supersededError{d.GetGeneration(), l.generation})
	}
	return l.logClaim(participant, d)
}

// logIsOlderThan reports whether a participant has seen history that this leader's log lacks. first is true if
// this leadership has not sent the participant any call yet.
func (l *Leadership) logIsOlderThan(d *pb.DescribeResponse, first bool) bool {
	floor := rpc.AttemptFrom(d.GetFloor())
	switch {
	case d.GetClusterId() != l.ClusterID:
		return false
	case d.GetGeneration() != l.generation:
		return d.GetGeneration() > l.generation
	case l.generation > 1 && !l.hasRegistered(d):
		return true // another restore chose the same generation number (ADR 0040)
	case d.GetTerm() > l.Term, d.GetTerm() == l.Term && first && !l.continued:
		return true // the participant has seen another leader in this term or a later one
	case floor.Generation != l.generation:
		return false
	}
	newest := read(l, func(m *fsm.Machine) fsm.Attempt { return m.NewestBegun(floor.Generation, floor.Term) })
	// The leader that sent this floor had decided every attempt below it, and had applied the Begin of the
	// preceding attempt or a newer one. A log that lacks either is older.
	return floor.Sequence > newest.Sequence+1 || l.attempts.Floor().Less(floor)
}

// hasRegistered reports whether the participant, or its data under another name, has an endpoint in this log. If
// not, no leader of this log has called it since the restore.
func (l *Leadership) hasRegistered(d *pb.DescribeResponse) bool {
	return slices.ContainsFunc(read(l, (*fsm.Machine).Participants), func(p *fsm.Participant) bool {
		return !p.Detached() && (p.Name == d.GetName() || p.Incarnation != "" && p.Incarnation == d.GetIncarnation())
	})
}

// decisionLost reports whether rec is undecided, and of an older generation or disputed. The lost history may have
// decided it, so it has no driver and waits for an operator. rec may be nil.
func (l *Leadership) decisionLost(rec *fsm.Txn) bool {
	return rec != nil && rec.State == fsm.Preparing && (l.older(rec) || l.disputed(rec))
}

func decideByHand(id string) string {
	return "look for its effects in the participants' data, then run 'concordat tx resolve " + id + "' with --commit if any has them or its client was told COMMIT, or else with --abort"
}

// decideLost logs an operator's decision for a transaction of an older generation and starts to deliver it. It
// sends no Prepare, because a participant may have committed and forgotten its branch.
func (l *Leadership) decideLost(req *pb.ResolveRequest, rec *fsm.Txn) (TransactionView, error) {
	id, commit := req.GetId(), req.GetDecision() == pb.Outcome_COMMIT
	// Ignore the caller's deadline: a logged decision needs a driver.
	r, err := l.Replica.Propose(l.ctx, twophase.OperatorDecideCommand(rec, commit))
	if err != nil {
		return TransactionView{}, proposeError(err, id)
	}
	if r.Txn == nil || !r.Txn.State.Decided() || r.Txn.State.Commit() != commit {
		return TransactionView{}, rejectionError(r.Rejection, id)
	}
	if t := l.transaction(id); t != nil {
		t.postUrgent(func(now time.Duration) []twophase.Effect {
			if t.shared.driver != nil || t.backlog { // leaveBacklog must find t, so it must not finish before
				return nil
			}
			t.shared.rec = r.Txn
			closeOnce(t.decided)
			return t.newDriver(now, r.Txn)
		})
	}
	return TransactionView{Record: r.Txn}, nil
}

// logClaim logs that a participant's fence is ahead of the log, and returns the error for the call that found it.
// A first claim starts a generation: new attempts then sort above all that participants have seen, and branches of
// older generations are left to an operator. A second claim quarantines the participant (ADR 0050).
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
		if read(l, (*fsm.Machine).Generation) != l.generation {
			l.end()
		} else {
			l.ending.Store(false)
		}
		return r, nil
	}
	return fsm.Result{}, NotLeader(l.Replica)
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
