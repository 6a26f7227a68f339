package gateway

import (
	"google.golang.org/grpc/codes"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// action is what a caller should do after an error. Every error names one, so that the libraries need no list of
// reasons, and adding a reason does not require a library upgrade.
type action string

const (
	// resend: the same request may succeed soon, perhaps at another node.
	resend action = "RESEND"
	// retry: this request will never succeed, but a new run of the transaction may.
	retry action = "RETRY"
	// fail: neither helps.
	fail action = "FAIL"
)

// callError is the error of a request that the gateway has read. The next action depends on what was asked.
type callError struct {
	error
	call *call
}

func (e *callError) Unwrap() error { return e.error }

// nextAction returns what the caller should do after c has failed with the given reason.
func (c *call) nextAction(reason rpc.ErrorReason) action {
	submit, isSubmit := c.message.(*pb.SubmitRequest)
	outdated := reason == rpc.ReasonRunRefused || reason == rpc.ReasonExpired || reason == rpc.ReasonWrongGeneration

	switch {
	case c.generatedID && !reason.Definite():
		return fail // the same request would get another id, and could commit the work twice
	case reason.Retryable():
		return resend
	case isSubmit && outdated:
		return retry
	case reason == rpc.ReasonIDReused && submit.GetChosenId() && submit.GetRun() != "":
		return retry // another run has taken the id; the Check before the next run reports its outcome
	}
	return fail
}

// rejected reports whether the caller may conclude from the given reason that its call had no effect. It is not enough
// that this particular request had none, because a proxy may have sent it twice.
func (c *call) rejected(reason rpc.ErrorReason) bool {
	switch {
	case !reason.Definite():
		return false
	case reason.Code() == codes.ResourceExhausted, reason == rpc.ReasonParticipantUnavailable:
		// These conditions are transient, so a duplicate may still commit the prepared branches of a run. Only a
		// Release rules that out. A request that was not read may belong to a run too.
		submit, _ := c.message.(*pb.SubmitRequest)
		return c.message != nil && submit.GetRun() == ""
	case reason.Code() == codes.Unavailable:
		// This node has no leader to ask. A proxy may have retried here because the leader died after it committed.
		return false
	}
	return true
}
