package wire

import "strings"

// The remedy for a second call depends on why it was not served by a hold.
const (
	AdviceHold         = "Set the option hold on the caller's transaction (in Go: concordat.WithHold); every service on the way must allow holds"
	AdviceMaxHolds     = "This service has max holds 0; raise ServiceConfig.MaxHolds"
	AdviceCallBack     = "This is a call-back to a service that is waiting for its own call. Pass the data with that call, or call after its response"
	AdviceSameDatabase = "If two services, or a service and the caller, use the same database, let one of them do the work"

	AdviceFailedCall = "A failed call may have ended the hold of a service behind it; in that case, run the whole transaction again"

	adviceIndependent = ". Or call concordat.Independent in both, but independent calls do not see each other's writes, " +
		"wait for each other's locks, and " + riskOfIndependence

	riskOfIndependence = "can lose updates" // the specification requires these words in the advice of every library
)

// SecondCall returns a failure of that kind. advice is the one of the constants above that fits the request.
func SecondCall(participant, problem, advice string) *Failure {
	return &Failure{Kind: ErrSecondCall, At: participant, Message: "participant " + participant + " " + problem + ". " + advice + adviceIndependent}
}

// Describe adds the response that has caused a failure to its message. It gives the advice for a second call only once,
// although the service's reason has it too. holding says whether the call has asked the service to hold.
func (f *Failure) Describe(reply Reply, reason, advice string, holding bool) *Failure {
	if f.Kind == ErrSecondCall && !holding { // that is the cause, so the service can add nothing
		f.Message += " (" + reply.source() + ")"
		return f
	}

	description := reply.describe(reason)
	if f.Kind == ErrSecondCall && strings.Contains(description, riskOfIndependence) { // the service knows best why it has not used a hold
		f.Message = strings.TrimSuffix(f.Message, ". "+advice+adviceIndependent)
	}
	f.Message += " (" + description + ")"
	return f
}
