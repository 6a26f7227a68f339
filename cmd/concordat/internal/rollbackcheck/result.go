package rollbackcheck

import (
	"slices"
	"strings"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// maxNameBytes limits a transaction's name, which its caller chooses.
const maxNameBytes = 200

// addRolledBack adds a commit request to a result that already has its databases and their lasting changes.
// Requests with the same id are one transaction.
func addRolledBack(result *pb.RollbackCheck, commit *commitRequest) {
	tx := &pb.CheckedTransaction{Id: commit.GetId(), Name: fsm.Truncate(commit.GetReport().GetName(), maxNameBytes)}
	isSame := func(other *pb.CheckedTransaction) bool { return tx.Id != "" && other.Id == tx.Id }
	if i := slices.IndexFunc(result.RolledBack, isSame); i >= 0 {
		tx = result.RolledBack[i]
	} else {
		result.RolledBack = append(result.RolledBack, tx)
	}

	for _, receipt := range slices.Concat(commit.GetReceipts(), commit.GetOwnReceipts()) {
		name, _, _ := strings.Cut(receipt, "=")
		tx.Participants = append(tx.Participants, name)

		isChecked := slices.ContainsFunc(result.Databases, func(db *pb.CheckedDatabase) bool { return db.Participant == name })
		if !isChecked && !slices.Contains(result.Unchecked, name) {
			result.Unchecked = append(result.Unchecked, name)
		}
	}
	for _, branch := range commit.GetBranches() {
		tx.Participants = append(tx.Participants, branch.GetParticipant())
	}
	slices.Sort(tx.Participants)
	tx.Participants = slices.Compact(tx.Participants)

	if commit.err != nil {
		tx.SnapshotError = strings.ToValidUTF8(commit.err.Error(), "?")
	}
	for _, change := range commit.changes {
		isSameTable := func(other *pb.TableChange) bool {
			return other.Participant == change.Participant && other.Table == change.Table
		}
		if !slices.ContainsFunc(result.Changes, isSameTable) {
			change.Undone = true
			result.Changes = append(result.Changes, change)
		}
	}
}

// addFailed adds a transaction that has not tried to commit, unless a retry with the same id has.
func addFailed(result *pb.RollbackCheck, id, name string) {
	if !hasID(result.RolledBack, id) && !hasID(result.Failed, id) {
		result.Failed = append(result.Failed, &pb.CheckedTransaction{Id: id, Name: fsm.Truncate(name, maxNameBytes)})
	}
}

// setVerdict marks the result as passed or inconclusive. A result with neither mark has failed.
func setVerdict(result *pb.RollbackCheck) {
	expected := int(result.ExpectedTransactions)
	if foundFault := len(result.Changes) > 0 || len(result.RolledBack) > expected; foundFault {
		return
	}

	lacksSnapshot := slices.ContainsFunc(result.RolledBack, func(tx *pb.CheckedTransaction) bool { return tx.SnapshotError != "" })
	result.Inconclusive = len(result.RolledBack) < expected || len(result.Failed) > 0 || len(result.Unchecked) > 0 ||
		len(result.SharedIds) > 0 || lacksSnapshot
	result.Passed = !result.Inconclusive
}
