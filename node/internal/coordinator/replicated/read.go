package replicated

import (
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/concordat-tx/concordat/cluster"
	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Read returns the result of a query of the replicated state.
func Read[T any](s *State, query func(*fsm.Machine) T) (result T) {
	s.Replica.View(func(m *fsm.Machine) { result = query(m) })
	return result
}

// Record returns the full record of an id, or nil.
func (s *State) Record(id string) *fsm.Txn {
	return Read(s, func(m *fsm.Machine) *fsm.Txn { return m.Txn(id) })
}

// RecordOrOutcome returns the full record of an id or, if the state has kept only its outcome, an outcome-only record.
// It returns nil for an unknown id.
func (s *State) RecordOrOutcome(id string) *fsm.Txn {
	return Read(s, func(m *fsm.Machine) *fsm.Txn { return m.TxnOrOutcome(id) })
}

// Run returns the record of a run, or else whether the run was refused.
func (s *State) Run(id, run string) (rec *fsm.Txn, refusal fsm.Refusal) {
	s.Replica.View(func(m *fsm.Machine) { rec, refusal = m.Run(id, run) })
	return rec, refusal
}

// Participant returns a participant's registry record, or nil.
func (s *State) Participant(name string) *fsm.Participant {
	return Read(s, func(m *fsm.Machine) *fsm.Participant { return m.Participant(name) })
}

// Registered returns the participants that are not removed.
func (s *State) Registered() []*fsm.Participant {
	return slices.DeleteFunc(Read(s, (*fsm.Machine).Participants), func(p *fsm.Participant) bool { return p.State == fsm.ParticipantRemoved })
}

// Database returns the record of a participant's database, or nil if it has none.
func (s *State) Database(participant string) *fsm.Database {
	return Read(s, func(m *fsm.Machine) *fsm.Database { return m.Database(participant) })
}

// DatabaseInfo describes a participant's database for an operator. It returns nil for a participant without one.
func DatabaseInfo(m *fsm.Machine, participant string) *pb.DatabaseInfo {
	d := m.Database(participant)
	if d == nil {
		return nil
	}

	listed, _ := m.CountLosses(participant)
	info := &pb.DatabaseInfo{Instance: d.Instance, Epoch: d.Epoch, Admitted: d.Admitted(), LostCommits: uint32(listed), CannotTell: d.Incomplete}
	if since := timestamppb.New(time.UnixMilli(d.IncompleteSinceMS)); d.IncompleteSinceMS > 0 && since.IsValid() {
		info.CannotTellSince = since
	}
	return info
}

// Older reports whether t belongs to an older generation than this leadership.
func (s *State) Older(t *fsm.Txn) bool { return t.Attempt.Generation < s.Generation }

// Disputed reports whether rec has a branch at a quarantined participant and began before the term of its claim.
func (s *State) Disputed(rec *fsm.Txn) bool {
	return rec.Attempt.Term < s.Term && slices.ContainsFunc(rec.Branches, func(b fsm.Branch) bool {
		p := s.Participant(b.Participant)
		return p != nil && p.Quarantine != nil && rec.Attempt.Less(p.Quarantine.Since)
	})
}

// DecisionLost reports whether rec is undecided, and of an older generation or disputed. The lost history may have
// decided it, so it has no driver and waits for an operator. rec may be nil.
func (s *State) DecisionLost(rec *fsm.Txn) bool {
	return rec != nil && rec.State == fsm.Preparing && (s.Older(rec) || s.Disputed(rec))
}

// AddressOf returns a node's gRPC address, or "" if the node has not announced one.
func AddressOf(r *cluster.Replica, node string) (address string) {
	r.View(func(m *fsm.Machine) {
		for _, a := range m.Nodes() {
			if a.ID == node {
				address = a.RPCAddress
			}
		}
	})
	return address
}

// OutcomeOf returns COMMIT or ABORT for a decided state, and OUTCOME_UNSPECIFIED otherwise.
func OutcomeOf(s fsm.State) pb.Outcome {
	switch {
	case !s.Decided():
		return pb.Outcome_OUTCOME_UNSPECIFIED
	case s.Commit():
		return pb.Outcome_COMMIT
	}
	return pb.Outcome_ABORT
}
