package rollbackcheck

import (
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/cmd/concordat/internal/settle"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// commitRequest is a Submit that the check rejects.
type commitRequest struct {
	*pb.SubmitRequest
	received time.Time
	counts   bool   // it belongs to the result, so the tables are compared at this request
	giveUp   func() // notes that the caller no longer waits for the answer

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
	shared   []string // the ids that more than one transaction has used
}

func (r *recorder) setCounting(counting bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.counting = counting
}

func (r *recorder) addSubmit(req *pb.SubmitRequest, received time.Time, giveUp func()) *commitRequest {
	r.mu.Lock()
	defer r.mu.Unlock()

	// A request without any branch is invalid, and must not let the check pass.
	hasBranch := len(req.GetReceipts())+len(req.GetOwnReceipts())+len(req.GetBranches()) > 0
	commit := &commitRequest{
		SubmitRequest: req, received: received, counts: r.counting && hasBranch, giveUp: giveUp,
		rejected: make(chan struct{}), compared: make(chan struct{}),
	}
	isRepeated := slices.ContainsFunc(r.commits, func(c *commitRequest) bool { return c.GetId() == req.GetId() && c.GetRun() == req.GetRun() })
	if commit.counts && !isRepeated {
		r.checkIsRetry(req.GetId(), req.GetReport(), received)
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

// failuresOfSubmit are what a caller may report if the check rejects its Submit, or takes too long to answer.
var failuresOfSubmit = []pb.Report_Failure{pb.Report_CLUSTER_ERROR, pb.Report_CANCELED, pb.Report_RUN_TIMEOUT}

// addReport records a rollback, unless the check has caused it. Callers report only the last run of a transaction.
func (r *recorder) addReport(req *pb.ReportRequest) (wasSubmitted bool) {
	r.mu.Lock()
	defer r.mu.Unlock()

	wasSubmitted = hasID(r.commits, req.GetId())
	mayReportThatSubmit := wasSubmitted && slices.Contains(failuresOfSubmit, req.GetReport().GetFailure())
	if r.counting && !mayReportThatSubmit {
		r.checkIsRetry(req.GetId(), req.GetReport(), time.Now())
	}
	if r.counting && !wasSubmitted {
		r.failures = append(r.failures, req)
	}
	return wasSubmitted
}

// checkIsRetry marks an id as shared, unless the reported attempt can be a retry of the earlier attempts with that id.
// A retry has the same name, and begins after their commit requests. The caller holds r.mu.
func (r *recorder) checkIsRetry(id string, report *pb.Report, received time.Time) {
	began := received.Add(-report.GetDuration().AsDuration()) // at the latest, because the report took time to arrive

	isOtherCommit := func(c *commitRequest) bool {
		return c.counts && c.GetId() == id && (c.GetReport().GetName() != report.GetName() || began.Before(c.received))
	}
	isOtherFailure := func(f *pb.ReportRequest) bool { return f.GetId() == id && f.GetReport().GetName() != report.GetName() }
	if slices.ContainsFunc(r.commits, isOtherCommit) || slices.ContainsFunc(r.failures, isOtherFailure) {
		r.shared = append(r.shared, id)
	}
}

func (r *recorder) sharedIDs() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Compact(slices.Sorted(slices.Values(r.shared)))
}

// hasEnded reports whether the run was released, or any run of its transaction was submitted.
func (r *recorder) hasEnded(run settle.Run) bool {
	r.mu.Lock()
	defer r.mu.Unlock()

	releasesRun := func(req *pb.ReleaseRequest) bool { return req.GetId() == run.ID && req.GetRun() == run.Name }
	return hasID(r.commits, run.ID) || slices.ContainsFunc(r.releases, releasesRun)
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
