package cluster

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"time"

	"github.com/concordat-tx/concordat/sdk/go/internal/wire"
)

// This file implements the three requests with which a caller ends a transaction. Submit asks the cluster to commit.
// Release abandons a run, so that its prepared branches are rolled back promptly. Report describes a rollback for
// display in the console.

const (
	reportTimeout = time.Second

	maxPayload, maxPayloads = 64 << 10, 256 << 10 // the bytes of one branch, and of all together
)

// Submission is the body of a Check, a Submit, a Release or a Report.
type Submission struct {
	ID  string `json:"id,omitempty"`
	Run string `json:"run,omitempty"`

	// Since is a position in the Raft log from before the run began. The cluster eventually forgets finished
	// transactions, and uses this position to distinguish a new transaction from a delayed request for a forgotten one.
	Since string `json:"since,omitempty"`

	Wait        string         `json:"wait,omitempty"`         // "COMPLETED" also waits for the branches to settle
	Timeout     string         `json:"timeout,omitempty"`      // the time limit for voting on payloads
	ChosenID    bool           `json:"chosen_id,omitempty"`    // the application chose the id
	Receipts    []string       `json:"receipts,omitempty"`     // the prepared branches that agents commit
	OwnReceipts []string       `json:"own_receipts,omitempty"` // the caller's branches, which it commits itself
	Branches    []wire.Payload `json:"branches,omitempty"`
	Held        bool           `json:"held,omitempty"` // the run used holds, so agents must end any that remain
	Report      *Report        `json:"report,omitempty"`
	Participant string         `json:"participant,omitempty"` // where the run failed; only in a Release
}

// A Report summarizes a transaction for the cluster's transaction list.
type Report struct {
	Name     string `json:"name,omitempty"`
	Duration string `json:"duration,omitempty"`
	Retries  int    `json:"retries,omitempty"`
	FailureReport

	Rejections []Count `json:"rejections,omitempty"` // not admitted by the concurrency limit
	Successes  []Count `json:"successes,omitempty"`  // succeeded without the cluster

	// The remaining fields are set only after a rollback, and in the Submit of a slow transaction.
	Calls        []CallReport `json:"calls,omitempty"`
	OmittedCalls int          `json:"omitted_calls,omitempty"`
	Timing       *Timing      `json:"timing,omitempty"`
}

// Timing divides the duration of a Report.
type Timing struct {
	Waited  string `json:"waited"` // until the first run began
	LastRun string `json:"last_run"`
	InCalls string `json:"in_calls"` // of the last run
}

// CallReport describes a call made by the last run.
type CallReport struct {
	Service  string `json:"service"`
	Status   int    `json:"status"`
	Duration string `json:"duration"`
	Receipt  string `json:"receipt,omitempty"`
}

// A Count is a number of earlier transactions with one name, which sent no request of their own.
type Count struct {
	Name  string `json:"name"`
	Count uint32 `json:"count"`
}

// FailureReport describes why and where a run failed.
type FailureReport struct {
	Failure     string `json:"failure,omitempty"`
	Participant string `json:"participant,omitempty"`
	ErrorName   string `json:"error_name,omitempty"`
}

// Seconds formats a duration for the cluster.
func Seconds(d time.Duration) string { return fmt.Sprintf("%.3fs", d.Seconds()) }

// Submit asks the cluster to commit, and resends the request until it is answered. Before each resend, it calls
// repeated(). If there is no error, the response's outcome is COMMIT or ABORT.
//
// While a Submit is unanswered, the client starts no new runs, since each would leave prepared branches that cannot be
// decided. A Submit with payloads does not block new runs, because it may merely be waiting for one slow participant's
// vote.
func (c *Client) Submit(ctx context.Context, st *Status, body *Submission, repeated func()) (*Response, Delivery, *TryError) {
	if err := checkSize(body.Branches); err != nil {
		return nil, Delivery{}, err
	}

	var unblock func()
	submit := &call{path: "/v1/transactions", body: body}
	submit.repeated = func() {
		repeated()
		if submit.Unanswered && len(body.Branches) == 0 && unblock == nil {
			unblock = c.block()
		}
	}

	var resp Response
	err := c.do(ctx, st, submit, &resp)
	if unblock != nil {
		unblock()
	}

	if err == nil && resp.Outcome != "COMMIT" && resp.Outcome != "ABORT" {
		err = &TryError{Message: "the response has no outcome"}
		submit.Unanswered = true
	}
	return &resp, submit.Delivery, err
}

// checkSize refuses payloads that every node would refuse, with the node's error. A node closes the connection of a very
// large request, which would leave the outcome unknown.
func checkSize(branches []wire.Payload) *TryError {
	total := 0
	for i, b := range branches {
		if len(b.Payload) > maxPayload {
			return invalidArgument(fmt.Sprintf("branches[%d].payload: expected at most %d bytes, got %d bytes", i, maxPayload, len(b.Payload)))
		}
		total += len(b.Payload)
	}
	if total > maxPayloads {
		return invalidArgument(fmt.Sprintf("branches: expected payloads of at most %d bytes together, got %d bytes", maxPayloads, total))
	}
	return nil
}

func invalidArgument(message string) *TryError {
	err := &TryError{Message: message, status: http.StatusBadRequest}
	err.Details.Reason, err.Details.Action = "INVALID_ARGUMENT", "FAIL"
	return err
}

// AwaitBranches resends a committed run's Submit to wait until its branches have applied the commit. It returns nil if
// that fails.
func (c *Client) AwaitBranches(ctx context.Context, st *Status, body *Submission) *Response {
	ctx, cancel := context.WithTimeout(ctx, TryTimeout)
	defer cancel()

	var resp Response
	if c.do(ctx, st, &call{path: "/v1/transactions", body: body}, &resp) != nil || resp.Outcome != "COMMIT" {
		return nil
	}
	return &resp
}

// Release asks the cluster to abandon a run, and returns a response whose outcome is empty unless it is certain. If no
// answer arrives within ReleaseWait, it keeps trying in the background, so that the locks are freed before the run's
// timeout. If patient is set, it waits for those tries too, until ctx ends.
func (c *Client) Release(ctx context.Context, st *Status, id string, body *Submission, patient bool) Response {
	release := &call{path: "/v1/transactions/" + id + ":release", body: body}

	detached, cancel := context.WithTimeout(context.WithoutCancel(ctx), 10*ReleaseWait)
	answer := make(chan Response, 1)
	go func() {
		defer cancel()
		var resp Response
		err := c.do(detached, st, release, &resp)
		if err != nil {
			resp = Response{}
		}
		answer <- resp
	}()

	select {
	case resp := <-answer:
		return resp
	case <-time.After(ReleaseWait):
	}

	if patient {
		select {
		case resp := <-answer:
			return resp
		case <-ctx.Done():
		}
	}
	return Response{}
}

// Report tells the cluster about a transaction that is not in the Raft log. The request is only diagnostic, so it is
// never resent.
func (c *Client) Report(ctx context.Context, st *Status, id string, report *Report) {
	body, _ := json.Marshal(Submission{Report: report}) // cannot fail for strings and numbers
	_ = c.try(context.WithoutCancel(ctx), reportTimeout, st.address+"/v1/transactions/"+id+":report", st.ClusterID+"/"+st.Timeline, body, &struct{}{})
}
