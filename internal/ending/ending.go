// Package ending decides what to say about a transaction that has ended: its result, its cause, and whom to look at.
//
// The leader's statistics, alerts and log, the command line and the console all ask Of, so they cannot disagree.
package ending

import (
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/rpc/pb"
)

// Slow is the duration from which a transaction counts as slow. The libraries have the same threshold (L14).
const Slow = time.Second

// Submitted is the name of the transactions that consist only of payloads, unless they have one of their own.
const Submitted = "(submitted)"

// Result is how a transaction has ended. It is also the value of the metrics' label "result".
type Result string

// A Rollback is one that the application chose, as for a declined payment. Any other failure is a Fault.
const (
	Commit   Result = "commit"
	Rollback Result = "rollback"
	Fault    Result = "fault"
)

// Party is the kind of process whose log explains a failure.
type Party string

// The parties. A Service or a Participant has its name in Ending.Dependency.
const (
	Caller      Party = "caller"
	Service     Party = "service"
	Participant Party = "participant"
	Cluster     Party = "cluster"
)

// The causes, besides the names of a Report.Failure or a Reason.Code.
const (
	ConcurrencyLimit = "CONCURRENCY_LIMIT" // the caller did not let the transaction begin (L18)
	ServiceError     = "SERVICE_ERROR"     // the application gave up after its last call got a 5xx status
	NoAnswer         = "NO_ANSWER"         // the same after it got no answer
)

// Ending is the result of Of. The field comments appear in docs/reference/json.md.
type Ending struct {
	Result     Result `json:"result"`               // commit; rollback if the application chose that; or else fault.
	Cause      string `json:"cause,omitempty"`      // Such as SERVICE_ERROR. After a commit: why an earlier run failed.
	Dependency string `json:"dependency,omitempty"` // The database or service at which that happened.
	Party      Party  `json:"party,omitempty"`      // Whose log to read, if that is known: caller, service, participant or cluster.
	ErrorName  string `json:"error_name,omitempty"` // The name of the library's error, as in the error reference.
}

// Of classifies a transaction by its outcome, the reason of an abort in the log, and its caller's report. Either of the
// last two may be nil. Without an outcome, it returns the zero Ending.
func Of(outcome pb.Outcome, reason *pb.Reason, report *pb.Report) Ending {
	switch {
	case outcome == pb.Outcome_OUTCOME_UNSPECIFIED:
		return Ending{}
	case outcome == pb.Outcome_COMMIT: // the report's calls are of the run that committed, so they explain no failure
		e := ofReport(report.GetFailure(), report.GetParticipant(), nil)
		e.Result, e.ErrorName = Commit, report.GetErrorName()
		return e
	case reason != nil: // the abort came after every failure that the report can know of
		return ofReason(reason)
	}

	e := ofReport(report.GetFailure(), report.GetParticipant(), report)
	e.ErrorName = report.GetErrorName()
	if e.IsRefusal() {
		e.Result = Fault
	}
	return e
}

// IsRefusal reports whether a library has forbidden the commit, although the application did not ask for a rollback.
func (e Ending) IsRefusal() bool {
	return e.Cause == pb.Report_ROLLBACK_ONLY.String() && !slices.Contains([]string{"", "set-rollback-only", "rolled-back-by-code"}, e.ErrorName)
}

// String returns the cause, its place and the error's name, or "" if nothing has failed. It leaves out a name that only
// repeats the cause.
func (e Ending) String() string {
	text := e.Cause
	switch {
	case e.Dependency != "":
		text += " at " + e.Dependency
	case slices.Contains(callersCauses, e.Cause):
		text += " in the caller"
	}
	if e.ErrorName != "" && !strings.EqualFold(e.Cause, strings.ReplaceAll(e.ErrorName, "-", "_")) {
		text += " [" + e.ErrorName + "]"
	}
	return text
}

// callersCauses lie in the caller, unless a dependency is to blame.
var callersCauses = []string{
	pb.Report_APPLICATION_ERROR.String(), pb.Report_PANIC.String(), pb.Report_CANCELED.String(), pb.Report_RUN_TIMEOUT.String(), ConcurrencyLimit,
}

func ofReason(reason *pb.Reason) Ending {
	e := Ending{Result: Fault, Cause: reason.GetCode().String(), Dependency: reason.GetParticipant()}
	switch reason.GetCode() {
	case pb.Reason_APPLICATION, pb.Reason_CONDITION, pb.Reason_CONSTRAINT, pb.Reason_REQUESTED:
		e.Result = Rollback
	}
	if e.Dependency != "" {
		e.Party = Participant
	}
	return e
}

// ofReport classifies a run that failed before its Submit. run has its calls and timing, and may be nil.
func ofReport(failure pb.Report_Failure, participant string, run *pb.Report) Ending {
	e := Ending{Result: Fault, Cause: failure.String(), Dependency: participant}
	if failure == pb.Report_FAILURE_UNSPECIFIED {
		e.Cause, e.Dependency = "", ""
	}

	switch failure {
	case pb.Report_FAILURE_UNSPECIFIED, pb.Report_APPLICATION_ERROR, pb.Report_ROLLBACK_ONLY, pb.Report_CANCELED:
		if cause, service := failedLastCall(run); cause != "" {
			return Ending{Result: Fault, Cause: cause, Dependency: service, Party: Service}
		}
		e.Result = Rollback
	case pb.Report_UNAVAILABLE, pb.Report_RUN_TIMEOUT, pb.Report_MISSING_RECEIPT, pb.Report_EXHAUSTED, pb.Report_LOST_HOLD:
		// After any other failure, a failed call is one that the application has tolerated.
		if service := serviceAtFault(run); service != "" && participant == "" {
			return Ending{Result: Fault, Cause: e.Cause, Dependency: service, Party: Service}
		}
	}

	switch {
	case failure == pb.Report_INVALID_SQL, failure == pb.Report_ABANDONED: // the database only noticed it
		e.Party = Caller
	case e.Dependency != "":
		e.Party = Participant
	case failure == pb.Report_CLUSTER_ERROR:
		e.Party = Cluster
	case slices.Contains(callersCauses, e.Cause):
		e.Party = Caller
	}
	return e
}

// failedLastCall returns a cause if the application gave up because its last call had failed.
func failedLastCall(run *pb.Report) (cause, service string) {
	calls := run.GetCalls()
	if len(calls) == 0 {
		return "", ""
	}
	last := calls[len(calls)-1]

	// An application that calls services concurrently drops the other calls once one has declined. If the last call had
	// failed by itself, the library would have reported UNAVAILABLE.
	isDecline := func(call *pb.Report_Call) bool { return call.GetStatus()/100 == 4 }
	wasDropped := run.GetFailure() == pb.Report_APPLICATION_ERROR && slices.ContainsFunc(calls, isDecline)

	switch {
	case last.GetStatus() >= http.StatusInternalServerError:
		return ServiceError, last.GetService()
	case last.GetStatus() == 0 && !wasDropped:
		return NoAnswer, last.GetService()
	}
	return "", ""
}

// serviceAtFault returns the service that returned no receipt, that used up the run's time, or whose call failed last.
// It returns "" if there is none.
func serviceAtFault(run *pb.Report) string {
	calls := run.GetCalls()

	// A missing receipt fails the run even if the application continues.
	if i := slices.IndexFunc(calls, func(c *pb.Report_Call) bool { return c.GetReceipt() != pb.Report_Call_RECEIPT_UNSPECIFIED }); i >= 0 {
		if calls[i].GetReceipt() == pb.Report_Call_MISSING_DOWNSTREAM { // the report cannot name that service
			return ""
		}
		return calls[i].GetService()
	}

	// A call that fails at the end of a run that was already late is a symptom.
	if run.GetFailure() == pb.Report_RUN_TIMEOUT && run.GetTiming() != nil {
		return SlowService(run)
	}

	for _, call := range slices.Backward(calls) {
		if call.GetStatus() == 0 || call.GetStatus() >= http.StatusInternalServerError {
			return call.GetService()
		}
	}
	return ""
}

// SlowService returns the service whose calls took longest, if the last run spent most of its time in calls.
// Otherwise it returns "".
func SlowService(run *pb.Report) (slowest string) {
	if timing := run.GetTiming(); 2*timing.GetInCalls().AsDuration() <= timing.GetLastRun().AsDuration() {
		return ""
	}

	spent := map[string]time.Duration{}
	for _, call := range run.GetCalls() {
		if spent[call.GetService()] += call.GetDuration().AsDuration(); spent[call.GetService()] > spent[slowest] {
			slowest = call.GetService()
		}
	}
	return slowest
}
