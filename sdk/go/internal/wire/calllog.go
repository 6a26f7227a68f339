package wire

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"
)

// A run fails with ErrSecondCall if it uses one database in two separate database transactions. The remedy depends on
// the cause: the application called one service twice, two services share the database, or a proxy repeated a call. The
// service that detects the problem cannot tell these apart, but the calling process often can, by examining the log of
// calls that this file maintains.

// A CallLog records a request's outgoing calls, so that the library can list them in rollback reports and suggest a
// remedy for ErrSecondCall (rules L14 and L3 in docs/design/libraries). It is purely diagnostic, and never affects the
// outcome. It is safe for concurrent use.
type CallLog struct {
	mu    sync.Mutex
	calls []LoggedCall
}

// A LoggedCall is one request to a service.
type LoggedCall struct {
	Status int // 0 without a response

	host         string
	begun, ended time.Time
	response     Response
	lacksReceipt bool
}

// Begin adds a call, and returns its position in the log.
func (l *CallLog) Begin(host string) int {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.calls = append(l.calls, LoggedCall{host: host, begun: time.Now()})
	return len(l.calls) - 1
}

// End records the result of the call at a position.
func (l *CallLog) End(position, status int, response Response) {
	l.mu.Lock()
	defer l.mu.Unlock()

	call := &l.calls[position]
	call.Status = status
	call.response = response
	call.ended = time.Now()
	noteServiceName(call.host, response.Service)
}

// NoteMissingReceipt records that the call at a position has failed the run with ErrMissingReceipt.
func (l *CallLog) NoteMissingReceipt(position int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.calls[position].lacksReceipt = true
}

// Calls returns the calls in the order in which they began.
func (l *CallLog) Calls() []LoggedCall {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.calls)
}

// AdviceAfterTimeout returns a clause that names the service if one call used up most of the run's timeout, or else "".
func (l *CallLog) AdviceAfterTimeout(timeout time.Duration) string {
	for _, c := range l.Calls() {
		if c.Duration() > timeout/2 {
			return fmt.Sprintf("; most of that time was spent in a call to %s, so check that service first", c.Service())
		}
	}
	return ""
}

// TimeInCalls returns for how long at least one of the calls was in progress. They must be in the order of Calls.
func TimeInCalls(calls []LoggedCall) (total time.Duration) {
	var covered time.Time
	for _, c := range calls {
		if c.begun.After(covered) {
			covered = c.begun
		}
		if ended := cmp.Or(c.ended, time.Now()); ended.After(covered) {
			total += ended.Sub(covered)
			covered = ended
		}
	}
	return total
}

// Service returns the service name from the response, or else the host. If the service itself has not answered, it
// prefers the name from earlier responses.
func (c LoggedCall) Service() string {
	if c.inProgress() || c.lostResponse() {
		return serviceAt(c.host)
	}
	return cmp.Or(c.response.Service, c.host)
}

// Duration returns how long the call took, or has taken so far.
func (c LoggedCall) Duration() time.Duration { return cmp.Or(c.ended, time.Now()).Sub(c.begun) }

// ReceiptProblem tells a report whether the service itself or one downstream of it returned no receipt, or returns "".
func (c LoggedCall) ReceiptProblem() string {
	switch {
	case !c.lacksReceipt:
		return ""
	case strings.HasPrefix(c.response.Value, "failed "):
		return "MISSING_DOWNSTREAM"
	}
	return "MISSING"
}

func (c LoggedCall) inProgress() bool { return c.ended.IsZero() }

// lostResponse reports whether the response was lost, in which case the service may have done unreported work.
func (c LoggedCall) lostResponse() bool {
	return !c.inProgress() && c.response.Value == "" && (c.Status == 0 || Reply{Status: c.Status}.IsOutage())
}

// mayHideBranch reports whether the call may have created a branch that its response does not mention. This can happen
// in two cases:
//
//   - The service made calls of its own or used several pools (Response.Leaf is false).
//   - The service keeps a branch open in a hold. The response then identifies the hold, but not the database.
func (c LoggedCall) mayHideBranch() bool { return !c.response.Leaf || len(c.response.Tickets) > 0 }

// users returns the calls whose responses show that they wrote to or read from the participant.
func users(calls []LoggedCall, participant string) (found []LoggedCall) {
	for _, c := range calls {
		if strings.Contains(c.response.Value, " "+participant+"=") || slices.Contains(c.response.Reads, participant) {
			found = append(found, c)
		}
	}
	return found
}

// OwnWork contains the facts about a request that its CallLog does not record.
type OwnWork struct {
	InCaller    bool // the request is the caller's function, not a service's handler
	AskedToHold bool // the run uses WithHold
	UsedPool    bool // the request has used a database itself
}

// AdviceAfterSecondCall returns the remedy for an ErrSecondCall that a service reported, or "" if the log does not
// reveal the cause.
func (l *CallLog) AdviceAfterSecondCall(participant string, own OwnWork) string {
	calls := l.Calls()
	i := slices.IndexFunc(calls, func(c LoggedCall) bool { return c.response.Value == "failed second-call "+participant })
	if i < 0 {
		return ""
	}
	second := calls[i]
	others := slices.Delete(calls, i, i+1)

	// The simplest case: another call's response names the same database.
	if earlier := users(others, participant); len(earlier) > 0 {
		// The usual advice is to enable holds. If the run has already done so, the log cannot explain the failure,
		// so leave the explanation to the service.
		if own.AskedToHold {
			return ""
		}
		return adviceForPair(earlier[0].response, second.response)
	}

	// The failed call found an existing branch in the database, but no response mentions that branch. If the response
	// to an earlier call to the same host was lost, that call probably created the branch.
	repeatsLostCall := slices.ContainsFunc(others, func(c LoggedCall) bool { return c.host == second.host && c.lostResponse() })

	// Otherwise, reason by elimination, which works only if this log covers the whole run. If neither our own
	// statements nor another call could have created the existing branch, a proxy must have sent the failed call twice.
	seesWholeRun := own.InCaller && second.response.Leaf && !slices.ContainsFunc(others, LoggedCall.inProgress)
	switch {
	case repeatsLostCall:
		return adviceRepeated
	case !seesWholeRun:
		return ""
	case own.UsedPool || slices.ContainsFunc(others, LoggedCall.mayHideBranch):
		return AdviceRepeatedOrShared
	}
	return adviceRepeated
}

// AdviceAfterProtectedRead returns the remedy for a run that read from the participant in one database transaction and
// wrote to it in another, which risks a lost update.
func (l *CallLog) AdviceAfterProtectedRead(participant string) string {
	calls := users(l.Calls(), participant)
	if len(calls) < 2 { // the read or the write was made by this request, not by a call
		return AdviceSameDatabase
	}
	return adviceForPair(calls[0].response, calls[len(calls)-1].response)
}

// adviceForPair returns advice for two calls that used one database. If the calls went to different services and
// neither service made calls of its own (Response.Leaf), those services must share the database. Otherwise, both calls
// may have ended up at the same service, and a hold would help.
func adviceForPair(first, second Response) string {
	if first.Leaf && second.Leaf && first.Service != second.Service {
		return "The services " + first.Service + " and " + second.Service + " use the same database, and they cannot share a database transaction, even with a hold" + adviceIndependent
	}
	return adviceOnlyHold
}
