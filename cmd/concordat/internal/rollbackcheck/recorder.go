package rollbackcheck

import (
	"slices"
	"sync"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// commitRequest is a Submit that the check rejects.
type commitRequest struct {
	*pb.SubmitRequest
	counts bool   // it belongs to the result, so the tables are compared at this request
	giveUp func() // notes that the caller no longer waits for the answer

	rejected chan struct{} // closed when the snapshots have been taken, or have failed
	compared chan struct{} // closed when changes and err are set
	changes  []*pb.TableChange
	err      error
}

// recorder collects what callers send during a check. It is safe for concurrent use.
type recorder struct {
	mu sync.Mutex
	// counting is set between the first and the last reading. The writes of any other transaction could go unnoticed.
	counting bool
	commits  []*commitRequest
	releases []*pb.ReleaseRequest
	failures []*pb.ReportRequest
}

func (r *recorder) setCounting(counting bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.counting = counting
}

func (r *recorder) addSubmit(req *pb.SubmitRequest, giveUp func()) *commitRequest {
	r.mu.Lock()
	defer r.mu.Unlock()

	// A request without any branch is invalid, and must not let the check pass.
	hasBranch := len(req.GetReceipts())+len(req.GetOwnReceipts())+len(req.GetBranches()) > 0
	commit := &commitRequest{
		SubmitRequest: req, counts: r.counting && hasBranch, giveUp: giveUp,
		rejected: make(chan struct{}), compared: make(chan struct{}),
	}
	r.commits = append(r.commits, commit)

	if overtaken := slices.ContainsFunc(r.releases, commit.isReleasedBy); overtaken {
		giveUp()
	}
	return commit
}

func (c *commitRequest) isReleasedBy(req *pb.ReleaseRequest) bool {
	return c.GetId() == req.GetId() && c.GetRun() == req.GetRun()
}

// addRelease notes that a caller has given up a run. The connection of its Submit may still be open.
func (r *recorder) addRelease(req *pb.ReleaseRequest) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.releases = append(r.releases, req)
	for _, commit := range r.commits {
		if commit.isReleasedBy(req) {
			commit.giveUp()
		}
	}
}

// addReport records a rollback, unless the check has caused it. Callers report only the last run of a transaction.
func (r *recorder) addReport(req *pb.ReportRequest) (wasSubmitted bool) {
	r.mu.Lock()
	defer r.mu.Unlock()

	wasSubmitted = hasID(r.commits, req.GetId())
	if r.counting && !wasSubmitted {
		r.failures = append(r.failures, req)
	}
	return wasSubmitted
}

// hasEnded reports whether a run of the transaction was submitted or released.
func (r *recorder) hasEnded(id string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return hasID(r.commits, id) || hasID(r.releases, id)
}

// counted returns the requests that belong to the result so far.
func (r *recorder) counted() (commits []*commitRequest, failures []*pb.ReportRequest) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(r.commits), func(c *commitRequest) bool { return !c.counts }), r.failures
}

func hasID[T interface{ GetId() string }](list []T, id string) bool {
	return slices.ContainsFunc(list, func(element T) bool { return element.GetId() == id })
}
