package participants

import (
	"errors"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
)

// Endpoint is a registered address of a participant and the result of its last probe.
type Endpoint struct {
	Address string

	// Problem is nil if the endpoint may be called. A new endpoint starts with errNotProbed, so it gets no call until a
	// probe has checked its identity (P14).
	Problem error
	// since is when the current problem was first found. It has no meaning while the endpoint is healthy.
	since time.Time

	// timedOut means that the last probe timed out. A first timeout sets it without changing Problem.
	timedOut bool
	// timeout is that of the next probe.
	//
	// Invariant: probeTimeout <= timeout <= maxProbeTimeout.
	timeout time.Duration

	// noDatabase means that the process answers, but does not reach its database. The leader still calls it if no
	// endpoint is better: the database may only be slow, and then all its agents say this.
	noDatabase bool
	// cannotConnect means that the process has only the connections that are already open. They can still settle branches.
	cannotConnect bool
	// otherServer means that the process reaches only servers other than the one in use, as of the last survey.
	otherServer bool
	// toldStandby is the start time of the last probe that told this endpoint that it is a standby.
	toldStandby time.Time
	// databaseProblem is the cause that the process has given for noDatabase or cannotConnect.
	databaseProblem string
}

// Usable reports whether the endpoint may be called.
func (e Endpoint) Usable() bool { return e.Problem == nil }

func (e Endpoint) healthy() bool { return e.reachesDatabase() && !e.cannotConnect }

func (e Endpoint) reachesDatabase() bool { return e.Usable() && !e.noDatabase && !e.otherServer }

// InNode reports whether the endpoint is an agent inside a node.
func (e Endpoint) InNode() bool {
	node, _ := rpc.SplitEndpoint(e.Address)
	return node != ""
}

var errNotProbed error = rpc.Errorf(rpc.ReasonUnreachable, "%w yet", twophase.ErrDown)

// errNoNodes is the problem of an endpoint that answers probes and nothing else.
var errNoNodes error = rpc.Errorf(rpc.ReasonNotReady, "reaches none of its --nodes")

// IsUnreachable reports whether err means that the participant could not be reached.
func IsUnreachable(err error) bool {
	switch rpc.ReasonOf(err) {
	case rpc.ReasonConnectionLost, rpc.ReasonUnreachable, rpc.ReasonDeadline, rpc.ReasonShuttingDown, rpc.ReasonUnimplemented, rpc.ReasonUnauthenticated:
		return true
	}
	return IsWrongEndpoint(err)
}

// IsWrongEndpoint reports whether err means that an address serves a different participant, cluster or incarnation
// than registered. This happens when the address of a stopped process is reused.
func IsWrongEndpoint(err error) bool {
	switch rpc.ReasonOf(err) {
	case rpc.ReasonWrongParticipant, rpc.ReasonWrongCluster, rpc.ReasonWrongGeneration, rpc.ReasonWrongIncarnation:
		return true
	}
	return false
}

// describeProblem returns a short description of the endpoint's problem, or "".
func (e *Endpoint) describeProblem() string {
	switch {
	case e.healthy():
		return ""
	case e.Usable() && e.otherServer:
		return "reaches another server than the one in use"
	case e.Usable(), rpc.NoDatabaseCause(e.Problem) != "":
		return rpc.ProblemNoDatabase
	case IsWrongEndpoint(e.Problem), e.Problem == errNoNodes, errors.As(e.Problem, new(*auth.CertificateError)):
		return rpc.FromError(e.Problem).Message
	case rpc.ReasonOf(e.Problem) == rpc.ReasonUnimplemented:
		return "is not a participant"
	case e.timedOut:
		return "does not answer"
	case !IsUnreachable(e.Problem):
		return "fails the probe: " + rpc.FromError(e.Problem).Message
	}
	return "cannot be reached"
}

// databaseCause returns why the agent at the endpoint cannot use its database, or "" if it has not said.
func (e *Endpoint) databaseCause() string {
	if e.Usable() {
		return e.databaseProblem
	}
	return rpc.NoDatabaseCause(e.Problem)
}

// maxDownBytes limits the text that explains why a participant is down, because a list of transactions repeats it for
// each branch.
const maxDownBytes = 1 << 10

// describeDown wraps ErrDown with the problem of each endpoint. If all endpoints serve a different incarnation,
// the reason is WRONG_INCARNATION, which is permanent until an operator accepts the new data.
func describeDown(endpoints []Endpoint) error {
	reason := rpc.ReasonWrongIncarnation
	var found []string
	for _, e := range endpoints {
		if e.Problem == errNotProbed {
			return errNotProbed
		}
		if rpc.ReasonOf(e.Problem) != rpc.ReasonWrongIncarnation {
			reason = rpc.ReasonUnreachable
		}
		found = append(found, e.Address+" "+e.describeProblem())
	}
	if len(found) == 0 {
		return twophase.ErrDown
	}
	return rpc.Errorf(reason, "%w: %s", twophase.ErrDown, fsm.Truncate(strings.Join(found, "; "), maxDownBytes))
}
