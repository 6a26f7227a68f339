package transactions

import (
	"context"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator/interactive"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// This file has the steps of Submit that deal with the run, the receipts and the holds of an interactive transaction.

// submission is a parsed Submit.
type submission struct {
	req      *pb.SubmitRequest
	receipts []interactive.PreparedBranch
	// content distinguishes a retry from another transaction with the same id.
	content fsm.Digest
	// digests has one entry for each branch: payloads, then receipts, then own receipts. own is the last part.
	digests, own []fsm.Digest
}

// newSubmission parses the receipts of a request, and hashes its branches.
func (rn *Runner) newSubmission(req *pb.SubmitRequest) (submission, error) {
	receipts, err := rn.Runs.ParseSubmit(req)
	if err != nil {
		return submission{}, err
	}

	content, digests := twophase.ContentDigest(twophase.Branches(req))
	if req.GetRun() != "" && len(receipts) == 0 {
		// Receipts name their run. Without any, two runs with equal payloads would be mistaken for retries of each other.
		content = fsm.DigestOf(append(content[:], req.GetRun()...))
	}

	own := digests[len(digests)-len(req.GetOwnReceipts()):]
	return submission{req: req, receipts: receipts, content: content, digests: digests, own: own}, nil
}

// participants returns the participant of each branch, in the order of digests.
func (s submission) participants() []string {
	names := make([]string, 0, len(s.digests))
	for _, b := range s.req.GetBranches() {
		names = append(names, b.GetParticipant())
	}
	for _, a := range s.receipts {
		names = append(names, a.ParticipantName)
	}
	return names
}

// rememberHolds notes a run that has holds, so that the agents can end those that its caller cannot reach (A9).
func (rn *Runner) rememberHolds(ctx context.Context, req *pb.SubmitRequest) {
	if req.GetRun() != "" && req.GetHeld() {
		rn.Runs.RememberHeldRun(ctx, req.GetId(), req.GetRun())
	}
}

// answer turns the outcome of an id into the answer for the submission's run. If there is no run, it changes nothing.
func (s submission) answer(view View, err error) (View, error) {
	if err != nil {
		return View{}, err
	}

	// An id that was aborted before it began matches any content. But that is not the outcome of this run, which may have
	// committed earlier and been forgotten. If the caller were told ABORT, it would roll back its own branches (A6).
	if s.req.GetRun() != "" && view.Record.Refused {
		return View{}, idReused(s.req.GetId(), view.Record)
	}

	view.Own = s.own
	return view, nil
}
