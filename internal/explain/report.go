package explain

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/internal/ending"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// RolledBack is the State of an interactive transaction that rolled back before its Submit. Unlike an aborted
// transaction, it has no record in the log, and its id is still free.
const RolledBack = "ROLLED_BACK"

// Interactive is a recent transaction, as the leader remembers it. The field comments appear in docs/reference/cli.md.
type Interactive struct {
	ID          string    `json:"id"`     // Of its last run.
	State       string    `json:"state"`  // Its present state in the log, such as COMMITTED, or ROLLED_BACK if the log does not have it.
	Name        string    `json:"name"`   // Its name in the application, or (submitted).
	Caller      string    `json:"caller"` // The identity that ran it. For an ABANDONED run it is unknown, like the name, the duration and the retries.
	Ended       time.Time `json:"ended"`
	Seconds     float64   `json:"seconds"` // From its start until its decision or rollback, including retries. After a slow delivery: until its end.
	Retries     uint32    `json:"retries"`
	Failure     string    `json:"failure,omitempty"`     // What the caller reported of the latest failed run, or why the cluster aborted it. Prefer ending, which also considers the calls.
	Participant string    `json:"participant,omitempty"` // Where that happened.

	Ending ending.Ending `json:"ending,omitzero"` // Absent if its outcome is unknown.
	Time   []TimeSpent   `json:"time,omitempty"`  // Where its time went, if it took at least 1 s.

	Participants []string `json:"participants,omitempty"` // Its databases and other participants. After a rollback: those where it had prepared work, or failed.

	Doubtful []string `json:"doubtful,omitempty"` // Those that may not have applied the decision, because a branch was given up, lost or settled by hand.

	Calls        []Call `json:"calls,omitempty"`         // After a rollback or a slow run: the last 16 calls of its last run, oldest first.
	OmittedCalls uint32 `json:"omitted_calls,omitempty"` // The number of calls before those.

	record *pb.TransactionResponse // nil if the log does not have it
}

// Call is a caller's request to a service. The field comments appear in docs/reference/cli.md.
type Call struct {
	Service string  `json:"service"` // Its name, or else its host.
	Status  uint32  `json:"status"`  // The HTTP status, or its equivalent for an RPC; 0 if no response arrived.
	Seconds float64 `json:"seconds"` // How long the caller waited.

	Receipt string `json:"receipt,omitempty"` // MISSING if the service returned no receipt, or MISSING_DOWNSTREAM if a service that it called, directly or indirectly, returned none.
}

var (
	receiptMissing           = pb.Report_Call_MISSING.String()
	receiptMissingDownstream = pb.Report_Call_MISSING_DOWNSTREAM.String()
)

// Result completes a sentence whose subject is the service.
func (c Call) Result() string {
	switch {
	case c.Status == 0:
		return "did not answer"
	case c.Receipt == receiptMissing:
		return fmt.Sprint("answered ", c.Status, " without a receipt")
	case c.Receipt == receiptMissingDownstream:
		return fmt.Sprint("answered ", c.Status, ", because a service downstream of it returned no receipt")
	}
	return fmt.Sprint("answered ", c.Status)
}

// BlamedCall returns the call that best explains a rollback: the last one to the service at fault, or else the last one,
// if it did not succeed. A missing receipt fails the run even if the application continues, so it comes first.
func (i *Interactive) BlamedCall() (_ Call, found bool) {
	if i.State != RolledBack || len(i.Calls) == 0 {
		return Call{}, false
	}
	if at := slices.IndexFunc(i.Calls, func(c Call) bool { return c.Receipt != "" }); at >= 0 {
		return i.Calls[at], true
	}

	calls := i.Calls[len(i.Calls)-1:]
	if i.Ending.Party == ending.Service {
		calls = slices.DeleteFunc(slices.Clone(i.Calls), func(c Call) bool { return c.Service != i.Ending.Dependency })
	} else if i.Ending.Result == ending.Rollback && calls[0].Status == 0 { // it was dropped after another had been declined
		calls = slices.DeleteFunc(slices.Clone(i.Calls), func(c Call) bool { return c.Status == 0 })
	}
	for _, call := range slices.Backward(calls) {
		if call.Status == 0 || call.Status >= http.StatusBadRequest {
			return call, true
		}
	}
	return Call{}, false
}

// adviceOnReceipt says where to look for the service that returned no receipt, and what to do about it.
func (c Call) adviceOnReceipt() string {
	if c.Receipt == receiptMissing {
		return "The service " + c.Service + " did not take part in the transaction. " + receiptRemedies
	}
	return "The service " + c.Service + " took part in the transaction, but a service that it called, directly or indirectly, did not. " +
		"The application's error identifies that service. " + receiptRemedies
}

const receiptRemedies = "It may have committed its writes outside the transaction, so check its data. Add Concordat's middleware to it, and make sure that proxies " +
	"and API gateways forward the Concordat-Transaction and Concordat-Receipts headers and do not answer from a cache. " +
	"If its work may commit independently, or it only reads, make the call to it as outside work instead (Outside in Go, outside in the other libraries)."

// ListInteractive returns recent transactions, newest first, and whether the limit has left some out.
func ListInteractive(ctx context.Context, c *client.Client, req *pb.ListReportsRequest) (list []Interactive, more bool, err error) {
	resp, err := c.ListReports(ctx, req)
	list = []Interactive{}
	for _, t := range resp.GetTransactions() {
		list = append(list, interactiveOf(t))
	}
	return list, resp.GetMore(), err
}

func interactiveOf(t *pb.ReportedTransaction) Interactive {
	r := t.GetReport()
	spent := ending.TimeOf(t)
	out := Interactive{
		ID: t.GetId(), State: Unknown, Name: r.GetName(), Caller: t.GetCaller(), Ended: t.GetEndedAt().AsTime(),
		Seconds: spent.Total().Seconds(), Retries: r.GetRetries() + t.GetRestarts(),
		Failure: EnumName(r.GetFailure().String(), "FAILURE_"), Participant: r.GetParticipant(), Participants: t.GetParticipants(),
		OmittedCalls: r.GetOmittedCalls(), Ending: ending.Of(t.GetOutcome(), t.GetReason(), r), Time: timeOf(spent), Doubtful: t.GetDoubtful(),
		record: t.GetTransaction(),
	}
	for _, call := range r.GetCalls() {
		out.Calls = append(out.Calls, Call{
			Service: call.GetService(), Status: call.GetStatus(), Seconds: call.GetDuration().AsDuration().Seconds(),
			Receipt: EnumName(call.GetReceipt().String(), "RECEIPT_"),
		})
	}

	switch {
	case out.record != nil:
		out.State = StateName(out.record.GetState())
	case !t.GetLogged():
		out.State = RolledBack
		if failedAt := out.Participant; failedAt != "" && !slices.Contains(out.Participants, failedAt) {
			out.Participants = slices.Sorted(slices.Values(append([]string{failedAt}, out.Participants...)))
		}
	case t.GetOutcome() == pb.Outcome_COMMIT:
		out.State = StateName(pb.State_STATE_COMMITTED)
	case t.GetOutcome() == pb.Outcome_ABORT:
		out.State = StateName(pb.State_STATE_ABORTED)
	}

	// The cluster's abort came after every failure that the report can know of.
	if reason := t.GetReason(); reason != nil {
		out.Failure = EnumName(reason.GetCode().String(), "CODE_")
		out.Participant = reason.GetParticipant()
	}
	return out
}

// describeReport adds what the caller has reported. The report replaces the summary only if the cluster knows nothing of the id.
func (e *Explanation) describeReport(t *pb.ReportedTransaction) {
	e.Interactive = new(interactiveOf(t))
	report := t.GetReport()

	// If the cluster aborted the transaction, the summary has that reason, and the report can add only an earlier failure.
	reported := e.Interactive.Ending
	if t.GetLogged() {
		reported = ending.Of(pb.Outcome_COMMIT, nil, report)
	}
	failure := failureOf(reported)

	isRolledBack := e.State == Unknown && len(e.PreparedAt) == 0 && !t.GetLogged()
	if isRolledBack || t.GetCommitDuration() != nil { // otherwise the report is of an earlier use of the id
		e.Name, e.Caller = cmp.Or(e.Name, ownName(report.GetName())), cmp.Or(e.Caller, t.GetCaller())
		e.Ending = e.Interactive.Ending
	}

	switch {
	case isRolledBack && report.GetFailure() == pb.Report_ABANDONED:
		e.State = RolledBack
		if agentsRemember := len(e.Timeline) > 0; !agentsRemember { // otherwise the summary names the branches
			e.Summary = "the caller did not request the commit in time, so the transaction was rolled back."
		}
		e.addEvent("finish", t.GetEndedAt(), "the agent of %s found a branch that had outlived its timeout; the id can be used again", report.GetParticipant())
		e.Advice = nil
	case isRolledBack:
		e.State = RolledBack
		e.Summary = failure.cause + ", so the transaction rolled back." +
			IfSet(" The work prepared in %s was undone.", strings.Join(t.GetParticipants(), ", "))
		if call, found := e.Interactive.BlamedCall(); found {
			e.Summary += fmt.Sprintf(" The service %s %s.", call.Service, call.Result())
			if call.Receipt != "" && report.GetFailure() == pb.Report_MISSING_RECEIPT {
				failure.advice = call.adviceOnReceipt()
			}
			if call.Status/100 == 4 && e.Ending.Cause == pb.Report_APPLICATION_ERROR.String() {
				failure.advice = fmt.Sprintf("The service %s declined a call with the status %d, which probably caused the error. "+
					"Its response or its log may say why. %s", call.Service, call.Status, failure.advice)
			}
		}
		e.addEvent("finish", t.GetEndedAt(), "the caller reported the rollback; the id can be used again")
		e.Advice = nil
	case e.State == Unknown && len(e.PreparedAt) == 0:
		e.Summary = fmt.Sprintf("an earlier transaction with this id was %s, and its record has expired.", strings.ToLower(e.Interactive.State))
		e.Advice = nil
		return
	case report.GetFailure() != pb.Report_FAILURE_UNSPECIFIED:
		e.Summary += " An earlier run rolled back because " + failure.cause + "."
	default:
		return
	}
	e.describeEndedWait(t.GetEndedWait())
	e.Advice = append(e.Advice, Advice{Text: failure.advice})
}
