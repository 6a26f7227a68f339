package request

// A serializable run may commit only if all its reads belong to branches that have a receipt (L17). But a service rolls
// back the branches of a failed call, and its caller may still act on the answer, as in "GET gives 404, so POST".
//
// So a service confirms the level only in a response whose reads will all be validated. A request that gets a response without
// that confirmation can no longer succeed, and confirms nothing itself. The same rule catches a gateway's own answer, and
// a library that does not know the level.

import (
	"database/sql"
	"errors"
	"fmt"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// IsSerializable reports whether the caller has asked for a transaction that is serializable across databases.
func (r *Request) IsSerializable() bool { return r.config.Run.Serializable }

// checkSerializable returns why the route cannot join a serializable run, or nil. Raising its level instead could break
// a handler that is correct at READ COMMITTED, because the service's ordinary requests would keep theirs.
func (route Route) checkSerializable(method, path string) error {
	if route.Independent {
		return errors.New(independentInSerializable().Message)
	}
	if route.Isolation != sql.LevelSerializable {
		return fmt.Errorf("the transaction is serializable, but %s %s does not declare that level. "+
			"In PostgreSQL, first move every writer of the route's tables to SERIALIZABLE, with retries, including ordinary requests and jobs; "+
			"otherwise the route can miss their writes. Only then set Route.Isolation to sql.LevelSerializable. See docs/guides/isolation.md", method, path)
	}
	return nil
}

// checkConfirmation applies that rule to the response to a call. Without a response, there is no answer to act on.
func (cs *Calls) checkConfirmation(reply wire.Reply, response wire.Response, kept callResult) {
	if !cs.sender.Serializable || reply.Status == 0 {
		return
	}

	// If a gateway has changed the status, the receipts or tickets that the service has counted on are ignored.
	ignoresWork := response.Value != wire.ReceiptList(kept.receipts) || len(response.Tickets) != len(kept.tickets)
	if response.Serializable && !ignoresWork {
		return
	}

	advice := "Return the call's error. A service cannot keep the reads of a failed call if it has max holds 0, if the call is a call-back, or if its own calls have written"
	switch signed := response.Value != ""; {
	case !signed:
		advice = "A gateway, a router or a service without the library has answered. " +
			"Return the call's error; after a redirect, call the final URL; or make the call with concordat.Outside if its work may commit alone"
	case !cs.sender.Header.Hold:
		advice = "Return the call's error, or set the option hold on the caller's transaction (in Go: concordat.WithHold), " +
			"with which a service keeps the reads of a failed call"
	}
	cs.forbidSuccessAfter("the response does not confirm that the service's reads will be validated (" + reply.Source() + "). " + advice)
}

// forbidSuccessAfter records that the application has got an answer which may rest on reads that nothing validates.
// If it fails by itself, its own error stays.
func (cs *Calls) forbidSuccessAfter(answer string) {
	cs.unconfirmed.Store(true)
	cs.sender.Failures.ForbidSuccess(wire.RollbackOnly("a serializable transaction cannot go on after this call: "+answer, nil))
}

// confirmsLevel reports whether the response may confirm the level. keepsWork says that its receipts and tickets cover
// the request's branches and calls. Otherwise those were rolled back, and there must have been none.
func (r *Request) confirmsLevel(keepsWork bool) bool {
	hadWork := r.Branches.hasUsedPool() || r.Effects.Summary().Exposed
	return r.IsSerializable() && !r.Calls.unconfirmed.Load() && (keepsWork || !hadWork)
}

func independentInSerializable() *wire.Failure {
	return wire.RollbackOnly("a serializable transaction cannot have independent work, because two branches in one database could not be ordered. "+
		"Remove the declaration (Route.Independent or concordat.Independent), and let one service do all the work in that database, with the option hold if it takes several calls", nil)
}

func payloadInSerializable() *wire.Failure {
	return wire.RollbackOnly("a serializable transaction cannot have a payload, because nothing would validate its reads. "+
		"Run SQL on a wrapped pool instead, or ask for a weaker level", nil)
}
