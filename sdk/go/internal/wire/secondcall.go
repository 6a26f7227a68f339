package wire

// A run fails with ErrSecondCall if it uses one database in two separate database transactions, because the second
// could not see the first one's writes. This typically happens when a service is called twice without a hold. This file
// builds the error message, including advice on how to fix the application.

// The advice depends on why the two calls did not share a hold.
//
// AdviceHold applies if the caller did not ask for holds. The service cannot tell whether it or another service
// received the first call, so the text covers both cases. The sender's [CallLog] can often be more specific.
//
// AdviceCallBack applies if service A calls B, and B calls A while A's first request is still using the hold.
//
// AdviceFailedCall applies if A calls B and then fails. That can roll back B's hold, so a later call to B starts a new
// database transaction.
const (
	AdviceHold = "If both calls go to one service, set the hold option on the caller's transaction (in Go: concordat.WithHold); every service " +
		"in the call chain must allow holds. If two services, or a service and the caller, use the same database, a hold does not help" + adviceIndependent
	AdviceMaxHolds     = "This service has max holds set to 0; raise ServiceConfig.MaxHolds. If another service or the caller uses the same database, that does not help" + adviceIndependent
	AdviceCallBack     = "This call loops back to a service that is still waiting for its own outgoing call. Pass the data with that call, or call this service after it has responded. Otherwise" + adviceIndependent
	AdviceSameDatabase = "Two services, a service and the caller, or two pools use the same database, and they cannot share a database transaction, even with a hold" + adviceIndependent

	adviceOnlyHold = "Set the hold option on the caller's transaction (in Go: concordat.WithHold), so that a service " +
		"runs all its calls in one database transaction; every service in the call chain must allow holds"
	adviceRepeated = "A client or proxy repeated a call that was already being served. Give that call a longer timeout, or turn off its retries"

	AdviceRepeatedOrShared = "If only this service uses that database, a client or proxy repeated a call: give it a longer timeout. If " +
		"another service, the caller or a second pool uses the same database" + adviceIndependent

	AdviceFailedCall = "A failed call may have ended the hold of a downstream service; in that case, run the whole transaction again"

	adviceIndependent = ": let one of them do the work. Independent branches block on each other's locks, cannot see " +
		"each other's writes, and " + riskOfIndependence +
		"; declare both independent only if they share no rows and the transaction is not serializable, using the " +
		"route's independent option (in Go: Route.Independent; in a caller, call concordat.Independent first)"

	riskOfIndependence = "can lose updates" // test/sdk requires this exact wording in every library
)

// SecondCall returns a failure of kind ErrSecondCall, with advice such as one of the constants above.
func SecondCall(participant, problem, advice string) *Failure {
	return &Failure{Name: "second-call", Kind: ErrSecondCall, At: participant, Message: "participant " + participant + " " + problem + ". " + advice}
}

// Describe extends the failure's message with a description of the response that caused it.
func (f *Failure) Describe(reply Reply, reason string) *Failure {
	if f.Kind == ErrSecondCall { // omit the reason, which would repeat or contradict the advice in the message
		f.Message += " (" + reply.Source() + ")"
	} else {
		f.Message += " (" + reply.describe(reason) + ")"
	}
	return f
}
