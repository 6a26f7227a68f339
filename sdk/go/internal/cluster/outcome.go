package cluster

import (
	"cmp"
	"context"
	"encoding/json"
	"strings"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// This file looks up transactions in the cluster, and converts the outcomes that the cluster reports into the results
// and errors that the application sees.

// Result describes a transaction. See concordat.Result for the fields.
type Result struct {
	ID        string
	Committed bool
	OnePhase  bool
	Pending   []string
	Results   map[string]json.RawMessage
}

// Response is the cluster's answer to any of four requests: Submit (commit a run), Release (abandon a run), Get (look
// up a transaction) and Check (test whether an id is unused).
type Response struct {
	Outcome   string
	Heuristic string                                      // see IsHeuristic
	Reason    struct{ Code, Participant, Message string } // why the transaction aborted
	Pending   []string                                    // the participants that have not applied the decision yet
	Branches  []struct {
		Participant string
		Result      json.RawMessage
		Base64      json.RawMessage `json:"result_base64"`
	}

	// The response to a Release sets these fields if an agent has ended a lock wait of the run.
	Failure, Participant string

	// The response to a Check sets one of these fields.
	Free        bool
	Transaction *Response
}

// IsHeuristic reports whether a branch was lost or settled by hand, so that the data may not match the outcome.
func (r *Response) IsHeuristic() bool { return r.Heuristic != "" && r.Heuristic != "HEURISTIC_NONE" }

// Result converts the response into the application's result or error.
func (r *Response) Result(id string) (Result, error) {
	result := Result{ID: id}
	if r.IsHeuristic() {
		return result, &wire.Error{ID: id, Reason: r.Heuristic, Kind: wire.ErrUnknownOutcome, Name: "unknown-outcome-heuristic", Message: "the decision is " + r.Outcome +
			", but a branch was lost or settled by hand. Do not repeat the work; an operator must check the data: see " + ExplainCommand(id)}
	}

	switch r.Outcome {
	case "COMMIT":
	case "ABORT":
		return result, &wire.Error{Name: "aborted", ID: id, Reason: r.Reason.Code, Participant: r.Reason.Participant, Message: r.Reason.Message, Kind: wire.ErrAborted}
	default:
		return result, &wire.Error{ID: id, Name: "unknown-outcome", Message: "the transaction is still undecided", Kind: wire.ErrUnknownOutcome}
	}

	result.Committed = true
	if len(r.Pending) > 0 {
		result.Pending = r.Pending
	}

	// Collect the payloads' results, skipping empty ones. A result that is not JSON arrives in base64.
	for _, b := range r.Branches {
		if b.Result == nil {
			b.Result = b.Base64
		}
		if text := string(b.Result); text != "" && text != "null" && text != `""` {
			if result.Results == nil {
				result.Results = map[string]json.RawMessage{}
			}
			result.Results[b.Participant] = b.Result
		}
	}
	return result, nil
}

// Get returns the result of a committed transaction, or an error that describes the transaction's state.
func (c *Client) Get(ctx context.Context, id string) (Result, error) {
	st, notReady := c.Ready(ctx, true)
	if notReady != nil {
		notReady.ID = id
		return Result{ID: id}, notReady
	}
	var resp Response
	switch err := c.do(ctx, st, &call{path: "/v1/transactions/" + id}, &resp); {
	case err == nil:
		return resp.Result(id)
	case err.reason() == "NOT_FOUND":
		return Result{ID: id}, err.AsError(id, wire.ErrNotFound)
	case err.reason() == "MAY_HAVE_COMMITTED":
		return Result{ID: id}, err.AsError(id, wire.ErrUnknownOutcome)
	default:
		return Result{ID: id}, err.AsError(id, nil)
	}
}

// CheckID returns nil if an id that the application chose is unused. It waits while another transaction with that id is
// undecided. run is the id of the run that asks. See Ready for outwait.
func (c *Client) CheckID(ctx context.Context, st *Status, id, run string, outwait bool) error {
	for tries := 0; ; tries++ {
		var resp Response
		err := c.do(ctx, st, &call{path: "/v1/transactions/" + id + ":check", body: &Submission{Run: run}, yields: !outwait}, &resp)
		found := cmp.Or(resp.Transaction, &Response{})
		seenUndecided := tries > 0 // the loop repeats only after finding an undecided transaction

		switch {
		case err.reason() == "MAY_HAVE_COMMITTED", err != nil && seenUndecided:
			// A transaction with this id may have committed, so the application must not assume that nothing happened.
			return err.AsError(id, wire.ErrUnknownOutcome)
		case err != nil:
			return err.AsError(id, nil)
		case resp.Free:
			return nil
		case found.Outcome == "COMMIT" && !found.IsHeuristic():
			return wire.AlreadyCommitted(id)
		case found.Outcome == "ABORT", found.IsHeuristic(), !pause(ctx, tries):
			// The transaction aborted, has a heuristic outcome, or is still undecided at the deadline. Result returns
			// the appropriate error in each case.
			_, err := found.Result(id)
			return err
		}
	}
}

// ExplainCommand returns the command that explains a transaction, in quotes.
func ExplainCommand(id string) string {
	if strings.HasPrefix(id, "-") { // the command must not take the id for a flag
		id = "-- " + id
	}
	return "'concordat tx explain " + id + "'"
}
