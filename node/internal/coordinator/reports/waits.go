package reports

import (
	"time"

	"github.com/concordat-tx/concordat/node/internal/coordinator/deadlocks"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// reportDelay is how long a report may take from the end of the duration that it states to the leader's decision.
const reportDelay = 10 * time.Second

// endedWaitOf returns the wait that has caused the failure in a report, or nil if no agent has ended one.
func (s *Store) endedWaitOf(r *reported) *deadlocks.Ending {
	if failure := r.report.GetFailure(); failure != pb.Report_DEADLOCK && failure != pb.Report_LOCK_TIMEOUT {
		return nil
	}

	// A chosen id may have failed for the same reason in an earlier call.
	wait := s.released.Newest(r.caller, func(run release) bool { return run.id == r.id }).endedWait
	if wait == nil || wait.Failure != r.report.GetFailure() || r.endedAt.Sub(wait.At) > r.duration()+reportDelay {
		return nil
	}
	return wait
}

// describeWait returns what the caller may see of a wait, which may be nil.
func (s *Store) describeWait(caller *access.Caller, wait *deadlocks.Ending) *pb.EndedWait {
	if wait == nil {
		return nil
	}

	describe := func(participant string, run *deadlocks.Run) *pb.EndedWait_Other {
		if run == nil {
			return nil
		}
		other := &pb.EndedWait_Other{}
		if caller.SeesParticipant(participant) {
			other.Participant = participant
		}
		if name := s.Deadlocks.Names.Of(run); caller.SeesAllTransactions() || caller.SeesID(name.ID) {
			other.RunKey, other.Id = run.Key, name.ID
		}
		return other
	}
	return &pb.EndedWait{Holder: describe(wait.Participant, wait.Holder), Waiter: describe(wait.BlockedAt, wait.Waiter)}
}
