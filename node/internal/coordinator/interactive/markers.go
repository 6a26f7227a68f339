package interactive

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/internal/alerting"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/internal/shell"
	"github.com/concordat-tx/concordat/node/internal/coordinator/alert"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// A marker is the row which proves that an application branch has committed. Before an agent deletes one, the leader
// compares it with the log (A8). If the log says that the branch must roll back, the transaction is split: for
// example, an administrator has run COMMIT PREPARED.

// markerAgeMargin covers the time between an agent's reading of a marker's age and the leader's answer.
const markerAgeMargin = 30 * time.Second

// markerVerdict is what happens to a marker.
type markerVerdict int

const (
	keepMarker markerVerdict = iota
	deleteMarker
	recordSplit // and keep the marker
)

// judgeMarkers logs the splits that a participant's markers show. It returns the markers that may be deleted on a server
// with the returned watermark. ages is in seconds, and may be shorter than markers.
func (rs *Runs) judgeMarkers(ctx context.Context, participant string, markers []receipt.Branch, ages []uint32) (deletable []string, watermark uint64, err error) {
	var splits []string
	for i, b := range markers {
		if err := ctx.Err(); err != nil { // the agent has given up, and will ask again
			return nil, 0, err
		}

		withinRetention := i < len(ages) && time.Duration(ages[i])*time.Second+markerAgeMargin < rs.Retention.RetainedFor()
		switch replicated.Read(rs.State, func(m *fsm.Machine) markerVerdict {
			watermark = max(watermark, m.Watermark(participant))
			return judgeMarker(m, m.Participant(participant), b, withinRetention)
		}) {
		case deleteMarker:
			deletable = append(deletable, b.Name)
		case recordSplit:
			splits = append(splits, b.Name)
		}
	}

	// Splits beyond the limit keep their markers, so the agent reports them again.
	if len(splits) > 0 && len(rs.State.Participant(participant).Splits) < fsm.MaxSplits {
		record := &fsmpb.RecordSplits{Participant: participant, Branches: splits}
		_, err = rs.State.Propose(ctx, "", &fsmpb.Command{Kind: &fsmpb.Command_RecordSplits{RecordSplits: record}})
	}
	return deletable, watermark, err
}

// judgeMarker compares one marker with the state. withinRetention means that the marker is so recent that the state
// would still have a COMMIT of its run.
func judgeMarker(m *fsm.Machine, p *fsm.Participant, b receipt.Branch, withinRetention bool) markerVerdict {
	// After a restore of the cluster, markers tell the operator which of the lost runs have committed.
	olderGeneration := b.Generation < m.Generation()
	ofLostHistory := b.Generation > m.Generation() || olderGeneration && m.IDsLost()

	switch {
	case m.RunUnfinished(b.ID, b.Run):
		return keepMarker // a new leader would ask for the proof of the commit again
	case ofLostHistory, slices.Contains(p.Splits, b.Name):
		return keepMarker
	case m.SplitAcknowledged(b.Name):
		return deleteMarker
	}

	rec, refusal := m.Run(b.ID, b.Run)
	if rec != nil && rec.Lists(p.Name, b.Name) && m.NeedsEvidence(rec, p.Name) {
		return keepMarker // the check of another instance would ask for it
	}
	if rec != nil {
		return judgeByRecord(rec, p.Name, b)
	}
	if refusal == fsm.RefusedCertain {
		return recordSplit
	}

	// The run has no record. That proves nothing if the state may have dropped or lost its COMMIT. Even a refusal does
	// not, because a late branch of a committed run causes one.
	other := m.TxnOrOutcome(b.ID)
	mayBeItsCommit := other != nil && other.State.Commit() && (other.OutcomeOnly || other.Resolved())
	switch {
	case mayBeItsCommit, olderGeneration:
		return deleteMarker
	case !withinRetention && len(p.Splits) == fsm.MaxSplits:
		return keepMarker // it may be the only trace of a split for which there was no room
	case !withinRetention:
		return deleteMarker
	case refusal == fsm.RefusedPresumed, other != nil: // the run can no longer commit
		return recordSplit
	default:
		return keepMarker // it has committed before the decision, which may still be COMMIT
	}
}

// judgeByRecord compares a marker with the finished record of its run.
func judgeByRecord(rec *fsm.Txn, participant string, b receipt.Branch) markerVerdict {
	recordShowsIt := slices.ContainsFunc(rec.Branches, func(listed fsm.Branch) bool {
		return listed.Settled == fsm.HeuristicCommit && listed.Name() == b.Name
	})

	switch {
	case rec.State.Commit() && rec.Lists(participant, b.Name):
		return deleteMarker
	case !recordShowsIt:
		return recordSplit
	case rec.NeedsOperator(): // that alert covers it
		return keepMarker
	default:
		return deleteMarker
	}
}

// AcknowledgeSplits ends the alert about the splits of a transaction, and lets the agents delete their markers. It
// returns what the log says about the id, or nil if the id has no split.
func (rs *Runs) AcknowledgeSplits(ctx context.Context, id string) (*fsm.Txn, error) {
	splits := replicated.Read(rs.State, func(m *fsm.Machine) []string { return m.Splits(id) })
	if len(splits) == 0 {
		return nil, nil
	}

	command := &fsmpb.Command{Kind: &fsmpb.Command_AcknowledgeSplits{AcknowledgeSplits: &fsmpb.AcknowledgeSplits{Id: id}}}
	if _, err := rs.State.Propose(ctx, id, command); err != nil {
		return nil, err
	}
	rs.Log.Warn("an operator acknowledged a split", "txn", id, "branches", splits, "operator", access.CallerOf(ctx))

	refused := &fsm.Txn{ID: id, State: fsm.Aborted, Refused: true} // a refused run leaves no record
	return cmp.Or(rs.State.RecordOrOutcome(id), refused), nil
}

// Alerts returns an alert for each participant that has splits.
func (rs *Runs) Alerts() (alerts []*pb.Alert) {
	for _, p := range replicated.Read(rs.State, (*fsm.Machine).Participants) {
		if len(p.Splits) > 0 {
			alerts = append(alerts, splitAlert(p))
		}
	}
	return alerts
}

// splitAlert returns the alert of a participant that has splits.
func splitAlert(p *fsm.Participant) *pb.Alert {
	var ids []string
	for _, branch := range p.Splits {
		if id, _, _ := strings.Cut(branch, ":"); !slices.Contains(ids, id) {
			ids = append(ids, id)
		}
	}

	a := alert.New(alert.Split, p.Name,
		"participant "+p.Name+" has committed branches that had to roll back, so transactions are applied in part",
		"run '"+shell.Command("concordat tx explain", ids[0])+"', repair the data, then run '"+shell.Command("concordat tx resolve", ids[0], "--acknowledge")+"'")
	a.Count = uint64(len(ids))
	a.Transactions = ids[:min(len(ids), alerting.MaxTransactions)]
	return a
}
