package explain

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// RolledBack is the State of an interactive transaction that rolled back before its Submit. Unlike an aborted
// transaction, it has no record in the log, and its id is still free.
const RolledBack = "ROLLED_BACK"

// Interactive is a recent interactive transaction. The field comments appear in docs/reference/cli.md.
type Interactive struct {
	ID          string    `json:"id"`     // Of its last run.
	State       string    `json:"state"`  // COMMITTED, ABORTED or UNKNOWN according to the log, or ROLLED_BACK if the log does not have it.
	Name        string    `json:"name"`   // Its name in the application.
	Caller      string    `json:"caller"` // The identity that ran it. For an ABANDONED run it is unknown, like the name, the duration and the retries.
	Ended       time.Time `json:"ended"`
	Seconds     float64   `json:"seconds"` // The duration of all its runs.
	Retries     uint32    `json:"retries"`
	Failure     string    `json:"failure,omitempty"`     // Why the latest failed run failed, such as DEADLOCK, or why the cluster aborted it.
	Participant string    `json:"participant,omitempty"` // Where that happened.

	Participants []string `json:"participants,omitempty"` // Its databases and other participants. After a rollback: those where it had prepared work, or failed.

	Calls        []Call `json:"calls,omitempty"`         // After a rollback: the last 16 calls of its last run, oldest first.
	OmittedCalls uint32 `json:"omitted_calls,omitempty"` // The number of calls before those.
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

// blamedCall returns the call that best explains a rollback. A missing receipt fails the run even if the application
// continues, so it comes before the last call that did not succeed.
func (i *Interactive) blamedCall() (_ Call, found bool) {
	if at := slices.IndexFunc(i.Calls, func(c Call) bool { return c.Receipt != "" }); at >= 0 {
		return i.Calls[at], true
	}
	for _, call := range slices.Backward(i.Calls) {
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

// ListInteractive returns recent interactive transactions, newest first, and whether the limit has left some out.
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
	out := Interactive{
		ID: t.GetId(), State: Unknown, Name: r.GetName(), Caller: t.GetCaller(), Ended: t.GetEndedAt().AsTime(),
		Seconds: r.GetDuration().AsDuration().Seconds(), Retries: r.GetRetries(),
		Failure: EnumName(r.GetFailure().String(), "FAILURE_"), Participant: r.GetParticipant(), Participants: t.GetParticipants(),
		OmittedCalls: r.GetOmittedCalls(),
	}
	for _, call := range r.GetCalls() {
		out.Calls = append(out.Calls, Call{
			Service: call.GetService(), Status: call.GetStatus(), Seconds: call.GetDuration().AsDuration().Seconds(),
			Receipt: EnumName(call.GetReceipt().String(), "RECEIPT_"),
		})
	}

	switch {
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

// failures describes each kind of failure. cause is a clause in the past tense, such as "a deadlock occurred".
var failures = map[pb.Report_Failure]struct{ cause, advice string }{
	pb.Report_FAILURE_UNSPECIFIED: {
		"an unknown failure occurred",
		"See the error that the transaction returned to the application.",
	},
	pb.Report_APPLICATION_ERROR: {
		"the application returned an error",
		"Look for the error or exception in the caller's output or log. Concordat does not receive its text, which may contain personal data. " +
			"To make errors easy to find, log the transaction id with them: use CurrentID in Go, currentId in Java and TypeScript, or current_id in Python.",
	},
	pb.Report_PANIC: {
		"the transaction's function panicked",
		"Look for the stack trace in the caller's output or log. Concordat does not receive it.",
	},
	pb.Report_INVALID_SQL: {
		"the database rejected a statement as invalid",
		"The statement had a syntax error, or named a table or column that does not exist. Check whether the caller was deployed before its migration. " +
			"The application's error has the details.",
	},
	pb.Report_DEADLOCK: {
		"a deadlock occurred",
		"Two transactions waited for each other's locks, and the database aborted this one. A retry usually succeeds. To avoid the deadlock, " +
			"lock rows in the same order everywhere. PostgreSQL's log, or SHOW ENGINE INNODB STATUS, shows the statements.",
	},
	pb.Report_LOCK_TIMEOUT: {
		"a lock timeout occurred",
		"The transaction waited too long for a lock. A deadlock across two databases also appears as a lock timeout. " +
			"Call services and lock rows in the same order everywhere, and keep transactions short.",
	},
	pb.Report_SERIALIZATION_FAILURE: {
		"a serialization failure occurred",
		"A concurrent transaction changed data that this one had read. That is normal at REPEATABLE READ and SERIALIZABLE, so allow retries. " +
			"For a frequently updated row, READ COMMITTED with SELECT ... FOR UPDATE waits instead of failing. " +
			"A database also reports this failure while it is being drained, and briefly after a restart, a failover or a move to another cluster.",
	},
	pb.Report_LOST_HOLD: {
		"a hold was lost",
		"A service kept its database transaction open between calls, and a later call did not find it. After a restart or a deployment, a retry succeeds. " +
			"If this keeps happening, configure the load balancer to hash on the Concordat-Run header, and check that no two services share a name.",
	},
	pb.Report_EXHAUSTED: {
		"a resource was exhausted",
		"A pool had no free connection, a service had no free thread, or PostgreSQL reached max_prepared_transactions. The application's error says which. " +
			"Callers limit their concurrency until the overload ends. If it persists, look for slow statements and hung services before you add capacity.",
	},
	pb.Report_OTHER_CONFLICT: {
		"a conflict occurred",
		"A retry may succeed. A typical cause is a database that has just restarted or failed over. See the application's error for details.",
	},
	pb.Report_SECOND_CALL: {
		"a second call used the same database",
		"Each call runs in its own database transaction, so the second call would not have seen the first call's writes. If both calls go to the same service, " +
			"enable the transaction's 'hold' option. If two services share the database, or one calls back into the other, move that work into a single service. " +
			"A client or proxy may also have retried a call after a timeout. See the application's error for details.",
	},
	pb.Report_MISSING_RECEIPT: {
		"a call returned no receipt",
		"A service did not take part in the transaction. The application's error identifies it. " + receiptRemedies,
	},
	pb.Report_ROLLBACK_ONLY: {
		"the run was marked rollback-only",
		"The caller or a service called SetRollbackOnly (setRollbackOnly, set_rollback_only), failed in a nested " +
			"transaction function, or did something that is not allowed in a distributed transaction, such as sending its own COMMIT. " +
			"Retrying will not help. The application's error explains the cause and how to fix it.",
	},
	pb.Report_RUN_TIMEOUT: {
		"the timeout expired",
		"The transaction's function took longer than its timeout, which is 10 s by default and at most 60 s. Move slow work out of it, or raise the timeout.",
	},
	pb.Report_CANCELED: {
		"the run was canceled",
		"The application canceled the transaction, for example because its own client had disconnected or its deadline had passed. " +
			"In development, 'concordat dev check-rollback' also cancels transactions.",
	},
	pb.Report_CLUSTER_ERROR: {
		"a request to the cluster failed",
		"The cluster rejected a request or did not respond. See the application's error for the reason, and run 'concordat doctor' to check the cluster.",
	},
	pb.Report_UNAVAILABLE: {
		"a database or service was unavailable",
		"A database may have been unreachable, or refused to begin or prepare a branch; run 'concordat doctor' to check. Otherwise, a service did not respond, " +
			"or rejected the call because of its route options or its CONCORDAT_SIGNING_KEYS. See the application's error for details.",
	},
	pb.Report_ABANDONED: {
		"the caller abandoned a prepared branch",
		"The caller neither committed nor rolled back before the run timed out. It probably crashed, was killed, or lost its connection to the cluster. " +
			"The agents roll back all of the run's branches. Check the caller's log for the cause.",
	},
}

// describeReport adds what the caller has reported. The report replaces the summary only if the cluster knows nothing of the id.
func (e *Explanation) describeReport(t *pb.ReportedTransaction) {
	e.Interactive = new(interactiveOf(t))
	report := t.GetReport()
	failure, known := failures[report.GetFailure()]
	if !known {
		failure = failures[pb.Report_FAILURE_UNSPECIFIED]
	}
	cause := failure.cause + IfSet(" at %s", report.GetParticipant())

	isRolledBack := e.State == Unknown && len(e.PreparedAt) == 0 && !t.GetLogged()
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
		e.Summary = cause + ", so the transaction rolled back." +
			IfSet(" The work prepared in %s was undone.", strings.Join(t.GetParticipants(), ", "))
		if call, found := e.Interactive.blamedCall(); found {
			e.Summary += fmt.Sprintf(" The service %s %s.", call.Service, call.Result())
			if call.Receipt != "" && report.GetFailure() == pb.Report_MISSING_RECEIPT {
				failure.advice = call.adviceOnReceipt()
			}
		}
		e.addEvent("finish", t.GetEndedAt(), "the caller reported the rollback; the id can be used again")
		e.Advice = nil
	case e.State == Unknown && len(e.PreparedAt) == 0:
		e.Summary = fmt.Sprintf("an earlier transaction with this id was %s, and its record has expired.", strings.ToLower(e.Interactive.State))
		e.Advice = nil
		return
	case report.GetFailure() != pb.Report_FAILURE_UNSPECIFIED:
		e.Summary += " An earlier run rolled back because " + cause + "."
	default:
		return
	}
	e.Advice = append(e.Advice, Advice{Text: failure.advice})
}
