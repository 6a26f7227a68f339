package coordinator

import (
	"context"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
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
	if l.outdated() {
		return NotLeader(l.Replica)
	}
	l.mu.Lock()
	p := l.clients[participant]
	l.mu.Unlock()
	// A participant registered during this leadership may have seen this term under an earlier name.
	first := p != nil && p.createdBeforeReady && !p.sent.Load()
	if !l.logIsOlderThan(d, first) {
		if p != nil {
			p.compared.Store(true)
			p.superseded.Store(false)
		}
		return nil
	}
	// The fence may come from a newer leader. In that case this node is deposed, and no history is lost.
	if err := l.Verify(l.ctx); err != nil {
		return err
	}
	// A detached participant gets here only by registering, so an operator has moved it to this restored cluster.
	if r := l.participant(participant); d.GetGeneration() > l.generation && (r == nil || !r.Detached() || d.GetGeneration()-l.generation > maxGenerationStep) {
		if p != nil {
			p.compared.Store(false)
			p.superseded.Store(true)
		}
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
