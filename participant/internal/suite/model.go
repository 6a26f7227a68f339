package suite

import (
	"slices"

	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Model specifies how a participant handles the requests for one transaction id. It is derived from rules P6, P8
// and P14 and the model of attempts, independently of resource.JournalEntry.
type Model struct {
	Held      *resource.Ref
	Newest    rpc.Attempt // newest finished or refused attempt
	Committed []resource.Ref
	Refused   []resource.Ref // rolled back, or never to be prepared
	Floor     rpc.Attempt
}

// Prepare returns the expected vote, assuming that the work succeeds, and the reason if it is ABORTED.
func (m *Model) Prepare(w resource.Ref) (pb.Vote, pb.Reason_Code) {
	const no, yes = pb.Vote_VOTE_ABORTED, pb.Vote_VOTE_PREPARED
	if h := m.Held; h != nil && h.Attempt == w.Attempt {
		if *h != w {
			return no, pb.Reason_MISMATCH
		}
		return yes, 0
	}
	newer := m.Newest.Less(w.Attempt)
	olderGeneration := func(r resource.Ref) bool { return r.Attempt.Generation < w.Attempt.Generation }
	switch {
	case w.Attempt.Less(m.Floor):
		return no, pb.Reason_SUPERSEDED
	case slices.ContainsFunc(m.Committed, olderGeneration):
		return no, pb.Reason_MAY_HAVE_COMMITTED
	case m.Held != nil && olderGeneration(*m.Held):
		if newer {
			m.refuse(w)
		}
		return no, pb.Reason_MAY_HAVE_COMMITTED
	case !newer || m.Held != nil && w.Attempt.Less(m.Held.Attempt):
		return no, pb.Reason_SUPERSEDED
	case m.Held != nil && m.Held.Digest != w.Digest:
		m.refuse(w)
		return no, pb.Reason_MISMATCH
	}
	m.Held = &w
	return yes, 0
}

// Commit returns the expected response. SETTLED_UNSPECIFIED stands for the error OTHER_HELD.
func (m *Model) Commit(r resource.Ref) pb.Settled {
	switch {
	case slices.Contains(m.Committed, r):
		return pb.Settled_SETTLED_DONE
	case m.Held != nil && *m.Held == r:
		m.Held = nil
		m.Committed = append(m.Committed, r)
		m.Newest = resource.Newer(m.Newest, r.Attempt)
		return pb.Settled_SETTLED_DONE
	case m.Held != nil:
		return pb.Settled_SETTLED_UNSPECIFIED
	case slices.Contains(m.Refused, r):
		return pb.Settled_HEURISTIC_ROLLBACK
	}
	return pb.Settled_HEURISTIC_HAZARD
}

// Rollback returns the expected response. SETTLED_UNSPECIFIED stands for the error OTHER_HELD.
func (m *Model) Rollback(r resource.Ref) pb.Settled {
	sameAttempt := func(o resource.Ref) bool { return o.Attempt == r.Attempt && o != r }
	switch {
	case slices.Contains(m.Committed, r):
		return pb.Settled_HEURISTIC_COMMIT
	case m.Held != nil && *m.Held == r:
		m.Held = nil
	case m.Held != nil, slices.ContainsFunc(m.Committed, sameAttempt), slices.ContainsFunc(m.Refused, sameAttempt):
		return pb.Settled_SETTLED_UNSPECIFIED
	}
	m.refuse(r)
	return pb.Settled_SETTLED_DONE
}

// Forget raises the floor and drops the refs below it.
func (m *Model) Forget(floor rpc.Attempt, refs []resource.Ref) {
	drop := func(r resource.Ref) bool { return r.Attempt.Less(floor) && slices.Contains(refs, r) }
	m.Committed = slices.DeleteFunc(m.Committed, drop)
	m.Refused = slices.DeleteFunc(m.Refused, drop)
	m.Floor = resource.Newer(m.Floor, floor)
}

func (m *Model) refuse(r resource.Ref) {
	if !slices.Contains(m.Refused, r) {
		m.Refused = append(m.Refused, r)
	}
	m.Newest = resource.Newer(m.Newest, r.Attempt)
}
