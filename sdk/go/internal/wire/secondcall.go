package wire

import "strings"

// The remedy for a second call depends on why it was not served by a hold. A request that was not asked to hold cannot tell
// which service has made the first call, so its advice has both cases.
const (
	AdviceHold = "If both calls go to one service, set the option hold on the caller's transaction (in Go: concordat.WithHold); " +
		"every service on the way must allow holds. If two services, or a service and the caller, use the same database, a hold does not help"
	AdviceMaxHolds     = "This service has max holds 0; raise ServiceConfig.MaxHolds. If another service or the caller uses the same database, that does not help"
	AdviceCallBack     = "This is a call-back to a service that is waiting for its own call. Pass the data with that call, or call after its response. Otherwise"
	AdviceSameDatabase = "Two services, a service and the caller, or two pools use the same database, and a hold cannot join them"

	AdviceFailedCall = "A failed call may have ended the hold of a service behind it; in that case, run the whole transaction again"

	adviceIndependent = ": declare both independent, with the route's option independent (in Go: Route.Independent; in a caller, call concordat.Independent first). " +
		"They then do not see each other's writes, wait for each other's locks, and " + riskOfIndependence + "; so if they share rows, or the transaction is serializable, let one of them do the work"

	riskOfIndependence = "can lose updates" // the suite in test/sdk requires these words in the advice of every library
)

// SecondCall returns a failure of that kind. advice is the one of the constants above that fits the request.
func SecondCall(participant, problem, advice string) *Failure {
	return &Failure{Kind: ErrSecondCall, At: participant, Message: "participant " + participant + " " + problem + ". " + advice + adviceIndependent}
}

// Describe adds the response that has caused a failure to its message. It gives the advice for a second call only once,
// although the service's reason has it too. holding says whether the call has asked the service to hold.
func (f *Failure) Describe(reply Reply, reason, advice string, holding bool) *Failure {
	if f.Kind == ErrSecondCall && !holding { // that is the cause, so the service can add nothing
		f.Message += " (" + reply.Source() + ")"
		return f
	}

	description := reply.describe(reason)
	if f.Kind == ErrSecondCall && strings.Contains(description, riskOfIndependence) { // the service knows best why it has not used a hold
		f.Message = strings.TrimSuffix(f.Message, ". "+advice+adviceIndependent)
	}
	f.Message += " (" + description + ")"
	return f
}
