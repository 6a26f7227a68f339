package reports

import (
	"cmp"
	"slices"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/concordat-tx/concordat/node/internal/coordinator/recent"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// List returns the newest reports that match req, and whose ids the caller may see. It leaves out the fields that
// describe their records.
func (s *Store) List(caller *access.Caller, req *pb.ListReportsRequest) *pb.ListReportsResponse {
	sources := []*recent.List[*reported]{
		&s.faults, &s.rolledBack, &s.retried, &s.abandoned.latest, &s.slow, &s.slowlyDelivered, &s.committed, &s.sampled,
	}

	limit := int(req.GetLimit())
	var list []*reported
	for _, source := range sources {
		list = append(list, source.Find(limit+1, func(r *reported) bool { return caller.SeesID(r.id) && r.matches(req) })...)
	}
	slices.SortFunc(list, func(a, b *reported) int { return cmp.Or(b.endedAt.Compare(a.endedAt), cmp.Compare(a.id, b.id)) })
	list = slices.Compact(list) // one that was delivered slowly is in two lists

	out := &pb.ListReportsResponse{More: len(list) > limit}
	for _, r := range list[:min(len(list), limit)] {
		t := r.timing()
		t.Id, t.Caller, t.EndedAt, t.Reason, t.Participants = r.id, r.caller, timestamppb.New(r.endedAt), r.reason, r.participantsFor(caller)
		t.Outcome, t.Logged = s.outcomeOfReport(r)
		t.Delivery = delayProto(r.slowDelivery())
		for _, d := range []*pb.Delay{t.GetConflicts(), t.GetVote(), t.GetDelivery()} {
			if name := d.GetParticipant(); name != "" && !caller.SeesParticipant(name) {
				d.Participant = nil
			}
		}
		if r.restarts > 0 {
			t.Restarts = new(r.restarts)
		}
		if req.GetId() != "" {
			t.EndedWait = s.describeWait(caller, r.endedWait)
		}
		out.Transactions = append(out.Transactions, t)
	}
	return out
}

func (r *reported) matches(req *pb.ListReportsRequest) bool {
	if id := req.GetId(); id != "" && id != r.id || r.isWithdrawn.Load() {
		return false
	}
	if key := r.key(); key.Name != cmp.Or(req.GetName(), key.Name) || key.Caller != cmp.Or(req.GetCaller(), key.Caller) {
		return false
	}
	if succeededAtOnce := r.outcome == pb.Outcome_COMMIT && r.retries() == 0; req.GetFailed() && succeededAtOnce || req.GetInteractive() && r.isSubmitted {
		return false
	}
	if minimum := req.GetMinDuration(); minimum != nil && r.duration()+r.slowDelivery().Took < minimum.AsDuration() {
		return false
	}
	name := req.GetParticipant()
	return name == "" || slices.Contains(r.participants, name) || name == r.report.GetParticipant() || name == r.ending().Dependency
}

// participantsFor returns the participants that the caller may see.
func (r *reported) participantsFor(caller *access.Caller) []string {
	return slices.DeleteFunc(slices.Clone(r.participants), func(name string) bool { return !caller.SeesParticipant(name) })
}

// outcomeOfReport returns the outcome to show with r. A rollback leaves its id free, so the log may have the id by now.
// In that case, the logged outcome takes precedence.
func (s *Store) outcomeOfReport(r *reported) (_ pb.Outcome, logged bool) {
	if r.outcome != pb.Outcome_OUTCOME_UNSPECIFIED {
		return r.outcome, true
	}

	switch rec := s.State.RecordOrOutcome(r.id); {
	case rec == nil:
		return pb.Outcome_ABORT, false
	case rec.MayHaveCommitted():
		return pb.Outcome_OUTCOME_UNSPECIFIED, true
	default:
		return replicated.OutcomeOf(rec.State), true
	}
}
