package census

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/node/internal/coordinator/alert"
	"github.com/concordat-tx/concordat/node/internal/coordinator/history"
	"github.com/concordat-tx/concordat/node/internal/coordinator/interactive"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Census finds the branches that wait for an operator. It is safe for concurrent use, except that calls of ForgetLostIDs
// must not overlap.
type Census struct {
	State   *replicated.State
	Clients *participants.Clients
	History *history.Checker
	Runs    *interactive.Runs
	// Alerts holds the cluster alerts that are currently firing.
	Alerts *alert.Set
	Log    hclog.Logger
	// RetentionAge is how long the cluster remembers an id.
	RetentionAge time.Duration

	waited time.Duration // State.Now when ForgetLostIDs has last seen something wait for an operator
}

// listTimeout limits one ListPrepared or ListMarkers, so that a silent participant does not hold up an answer.
const listTimeout = time.Second

// ListPrepared returns one page of a participant's prepared branches, and marks those that wait for an operator.
func (c *Census) ListPrepared(ctx context.Context, req *pb.ListPreparedRequest) (*pb.ListPreparedResponse, error) {
	name := req.GetParticipant()
	switch p := c.State.Participant(name); {
	case p == nil || p.State == fsm.ParticipantRemoved:
		return nil, rpc.ParticipantErrorf(name, rpc.ReasonParticipantUnknown, "the registry has no participant %q", name)
	case p.Quarantine != nil:
		return nil, rpc.QuarantinedError(name)
	case p.Detached():
		return nil, rpc.DetachedError(name)
	}
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	var page *pb.ListPreparedResponse
	conn, err := c.Clients.Get(name).Connection()
	if err == nil {
		page, err = pb.NewParticipantClient(conn).ListPrepared(ctx, req)
	}
	if err == nil {
		err = c.checkPage(req, page)
	}
	if err != nil {
		return nil, rpc.ParticipantErrorf(name, rpc.ReasonParticipantUnavailable, "participant %s does not list its prepared branches: %q",
			name, fsm.Truncate(rpc.FromError(err).Message, fsm.MaxReasonBytes))
	}
	for _, b := range page.GetBranches() {
		b.NeedsOperator = c.NeedsOperator(b)
	}
	return page, nil
}

// checkPage returns an error unless a participant has listed only what req asks for.
func (c *Census) checkPage(req *pb.ListPreparedRequest, page *pb.ListPreparedResponse) error {
	if n := len(page.GetBranches()); n > rpc.MaxPreparedPage || n == 0 && page.GetMore() {
		return fmt.Errorf("it sent a page of %d branches", n)
	}
	previous := ""
	for _, b := range page.GetBranches() {
		ref := b.GetBranch()
		// An id has at most one branch with a payload. Its application branches follow, in the order of their names.
		key := ref.GetId() + " " + b.GetApplication()
		valid := len(ref.GetDigest()) == fsm.DigestBytes
		if b.GetApplication() != "" {
			parsed, err := c.Runs.ParseBranches("", req.GetParticipant(), b.GetApplication())
			valid = err == nil && parsed[0].ID == ref.GetId()
		}
		if !valid || fsm.CheckID("id", ref.GetId()) != nil || ref.GetId() <= req.GetAfter() || key <= previous ||
			req.GetId() != "" && ref.GetId() != req.GetId() || ref.GetParticipant() != req.GetParticipant() {
			return errors.New("it sent a branch that is invalid, out of order or not asked for")
		}
		previous = key
	}
	return nil
}

// NeedsOperator reports whether only an operator can settle a branch from a checked page.
func (c *Census) NeedsOperator(b *pb.PreparedBranch) bool {
	application, ok := receipt.ParseBranch(b.GetApplication())
	if !ok {
		_, needs := c.StatusOf(b.GetBranch())
		return needs
	}
	rec, refusal := c.State.Run(application.ID, application.Run)
	_, lost := c.Runs.DecisionOf(b.GetBranch().GetParticipant(), application, rec, refusal)
	// Only the agent knows that a branch is older than a restore of its database. Presumed abort does not apply to such
	// a branch (A7).
	return lost || b.GetNeedsOperator() && rec == nil && refusal != fsm.RefusedCertain
}

// StatusOf returns what the log says about a prepared branch that has a payload, and whether only an operator can settle the branch:
// the leader does not deliver a decision, and no inquiry yields one (P7, P14).
func (c *Census) StatusOf(ref *pb.BranchRef) (status fsm.BranchStatus, needsOperator bool) {
	var rec *fsm.Txn
	attempt := rpc.AttemptFrom(ref.GetAttempt())
	finished := false
	digest, _ := fsm.DigestFrom(ref.GetDigest())
	c.State.Replica.View(func(m *fsm.Machine) {
		status, finished = m.BranchStatus(ref.GetId(), attempt, ref.GetParticipant(), digest)
		rec = m.Txn(ref.GetId())
	})
	older := attempt.Generation < c.State.Generation
	switch status {
	case fsm.Forgotten, fsm.Mismatched:
		return status, true
	case fsm.DecidedCommit, fsm.DecidedAbort:
		return status, older && finished
	case fsm.Undecided:
		return status, c.State.DecisionLost(rec)
	}
	return status, older
}

// FindWaiting returns the branches of an id that wait for an operator, and the participants that did not answer. It
// asks only the participants that the caller may see.
func (c *Census) FindWaiting(ctx context.Context, id string) (waiting []*pb.PreparedBranch, silent []string) {
	asked := slices.DeleteFunc(c.State.Registered(), func(p *fsm.Participant) bool { return !access.CallerOf(ctx).SeesParticipant(p.Name) })
	ctx, cancel := rpc.BeforeDeadline(ctx)
	defer cancel()
	pages := make([]*pb.ListPreparedResponse, len(asked))
	var calls sync.WaitGroup
	for i, p := range asked {
		calls.Go(func() { pages[i], _ = c.ListPrepared(ctx, &pb.ListPreparedRequest{Participant: p.Name, Id: id}) })
	}
	calls.Wait()
	for i, page := range pages {
		if page == nil {
			silent = append(silent, asked[i].Name)
		}
		for _, b := range page.GetBranches() {
			if b.GetNeedsOperator() {
				waiting = append(waiting, b)
			}
		}
	}
	return waiting, silent
}

// MayHoldWaiting reports whether p has a branch that waits for an operator, or does not list all its branches in time.
func (c *Census) MayHoldWaiting(p *fsm.Participant) bool {
	ctx, cancel := context.WithTimeout(c.State.Ctx, listTimeout)
	defer cancel()
	for req := (&pb.ListPreparedRequest{Participant: p.Name}); ; {
		page, err := c.ListPrepared(ctx, req)
		if err != nil || slices.ContainsFunc(page.GetBranches(), (*pb.PreparedBranch).GetNeedsOperator) {
			return true
		}
		if !page.GetMore() {
			return false
		}
		req.After = page.GetBranches()[len(page.GetBranches())-1].GetBranch().GetId()
	}
}
