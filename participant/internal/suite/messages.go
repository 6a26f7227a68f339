package suite

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/branchref"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// checkRun is the state of a running check. Its methods prepare, commit and rollback send a request and fail the
// check if the response differs from the Model. Use concurrently to start goroutines.
type checkRun struct {
	*session
	ctx      context.Context
	messages []string // history for failure reports

	mu        sync.Mutex // guards all below
	models    map[string]*Model
	named     map[string]branch       // by their letter in a script
	open      map[resource.Ref]branch // branches that may be prepared
	results   map[string][]byte       // of prepared branches, by id
	committed map[resource.Ref]bool   // unlike a Model, this forgets nothing
	counts    map[string]int64        // the expected value of every key
}

func (s *session) newRun(ctx context.Context) *checkRun {
	return &checkRun{
		session: s, ctx: ctx, models: map[string]*Model{}, named: map[string]branch{}, open: map[resource.Ref]branch{},
		results: map[string][]byte{}, committed: map[resource.Ref]bool{}, counts: map[string]int64{},
	}
}

// skip ends the check, like fail.
func (t *checkRun) skip(note string) { panic(&Result{Status: Skip, Note: note}) }

func (t *checkRun) fail(sent, expected, format string, args ...any) {
	if len(t.messages) > 0 {
		sent = strings.Join(t.messages, "; ") + "; then " + sent
	}
	panic(&Result{Status: Fail, Sent: sent, Expected: expected, Got: fmt.Sprintf(format, args...)})
}

// messages returns a check that plays a script.
func messages(script string) func(t *checkRun) {
	return func(t *checkRun) { t.play(script) }
}

// play runs a script such as "prepare a1, crash, commit a1". The letter names a transaction and the digit an
// attempt. A prime, as in a2', selects a different payload.
func (t *checkRun) play(script string) {
	for message := range strings.SplitSeq(script, ", ") {
		switch verb, name, _ := strings.Cut(message, " "); verb {
		case "crash":
			t.messages = append(t.messages, message)
			t.crash()
		case "prepare", "commit", "rollback":
			t.send(verb, t.byName(name))
		}
		if t.local != nil {
			t.checkEffects() // a Harness can read locked keys
		}
	}
}

func (t *checkRun) byName(name string) branch {
	first, ok := t.named[name[:1]]
	if !ok {
		first = t.newBranch()
		t.named[name[:1]] = first
	}
	a := first.Attempt
	a.Sequence += uint64(name[1] - '1') // nextAttempt leaves a gap
	b := first.at(a)
	if strings.HasSuffix(name, "'") {
		b = b.withPayload(b.key+"-other", t.increment(b.key+"-other"))
	}
	return b
}

func (t *checkRun) send(verb string, b branch) {
	t.messages = append(t.messages, verb+" "+b.String())
	if verb == "prepare" {
		t.prepare(b)
	} else {
		t.settle(b, verb == "commit")
	}
}

// model returns the Model of a transaction id, with the current floor.
func (t *checkRun) model(id string) *Model {
	if t.models[id] == nil {
		t.models[id] = &Model{}
	}
	t.models[id].Floor = t.highestFloor()
	return t.models[id]
}

// vote is the response to a Prepare. The error BELOW_FLOOR is mapped to the equivalent ABORTED(SUPERSEDED).
type vote struct {
	kind   pb.Vote
	code   pb.Reason_Code
	result []byte
	err    error
}

func (v vote) String() string {
	switch {
	case v.err != nil:
		return "the error " + v.err.Error()
	case v.kind == pb.Vote_VOTE_ABORTED:
		return fmt.Sprintf("%s(%s)", v.kind, v.code)
	}
	return fmt.Sprintf("%s with result %.200q", v.kind, v.result)
}

func (v vote) prepared() bool { return v.err == nil && v.kind == pb.Vote_VOTE_PREPARED }

func (v vote) aborted(codes ...pb.Reason_Code) bool {
	return v.err == nil && v.kind == pb.Vote_VOTE_ABORTED && slices.Contains(codes, v.code)
}

// vote sends a Prepare for b, modified by changes, without consulting the Model.
func (t *checkRun) vote(b branch, changes ...func(*pb.PrepareRequest)) vote {
	req := &pb.PrepareRequest{
		Fence: t.fence(), Branch: branchref.ToProto(b.Ref, t.name), Priority: rpc.AttemptProto(b.Priority), Payload: b.Payload,
		BudgetMs: uint32(callTimeout.Milliseconds()),
	}
	for _, change := range changes {
		change(req)
	}
	t.raiseFloor(rpc.AttemptFrom(req.GetFence().GetFloor()))
	v := vote{}
	resp, err := t.client.Prepare(t.ctx, req)
	switch {
	case rpc.ReasonOf(err) == rpc.ReasonBelowFloor:
		return vote{kind: pb.Vote_VOTE_ABORTED, code: pb.Reason_SUPERSEDED}
	case err != nil:
		v.err = rpc.FromError(err)
	case !proto.Equal(req.GetBranch(), resp.GetBranch()):
		v.err = fmt.Errorf("a response for another branch: %v", resp.GetBranch())
	case resp.GetIncarnation() != t.incarnation:
		v.err = fmt.Errorf("a response with incarnation %q, but Describe returned %q", resp.GetIncarnation(), t.incarnation)
	default:
		v = vote{kind: resp.GetVote(), code: resp.GetReason().GetCode(), result: resp.GetResult()}
	}
	if v.err != nil || v.prepared() {
		t.mayBePrepared(b)
	}
	return v
}

func (t *checkRun) mayBePrepared(b branch) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.open[b.Ref] = b
}

// retryVote retries a Prepare on CONFLICT: a participant may release locks just after it acknowledges.
func (t *checkRun) retryVote(b branch, changes ...func(*pb.PrepareRequest)) (v vote) {
	t.await(func() bool {
		v = t.vote(b, changes...)
		return !v.aborted(pb.Reason_CONFLICT)
	})
	return v
}

// prepare sends a Prepare and compares the vote with the Model. A retry must return the original result.
func (t *checkRun) prepare(b branch, changes ...func(*pb.PrepareRequest)) {
	t.mu.Lock()
	_, repeated := t.open[b.Ref]
	t.mu.Unlock()
	got := t.retryVote(b, changes...)
	t.mu.Lock()
	want := vote{}
	want.kind, want.code = t.model(b.ID).Prepare(b.Ref)
	t.counts[b.key] += 0 // check the key even if nothing commits
	first, known := t.results[b.ID]
	if got.prepared() && !known {
		t.results[b.ID] = got.result
	}
	t.mu.Unlock()
	switch {
	case got.err == nil && got.kind == want.kind && got.code == want.code:
	case got.aborted(pb.Reason_SUPERSEDED) && b.Attempt.Less(t.highestFloor()): // allowed even if b is held
	case got.aborted(pb.Reason_SUPERSEDED) && want.code == pb.Reason_MISMATCH && repeated: // it was refused before a crash
	default:
		t.fail("Prepare of "+b.String(), want.String(), "%s", got)
	}
	if got.prepared() && known && !bytes.Equal(got.result, first) {
		t.fail("a repeated Prepare of "+b.String(), fmt.Sprintf("the result of the first vote, %.200q", first), "%.200q", got.result)
	}
	t.compareHeld(b.ID)
}

func (t *checkRun) newPrepared() branch {
	b := t.newBranch()
	t.prepare(b)
	return b
}

// transact prepares and commits b.
func (t *checkRun) transact(b branch) {
	t.prepare(b)
	t.commit(b)
}

const done = pb.Settled_SETTLED_DONE

// verb names the request for a decision.
func verb(commit bool) string {
	if commit {
		return "Commit"
	}
	return "Rollback"
}

// ack is the response to a Commit or Rollback.
type ack struct {
	settled pb.Settled
	err     error
}

func (a ack) String() string {
	if a.err != nil {
		return "the error " + a.err.Error()
	}
	return a.settled.String()
}

// ack sends a Commit or Rollback without consulting the Model.
func (t *checkRun) ack(fence *pb.Fence, b branch, commit bool) ack {
	ref := branchref.ToProto(b.Ref, t.name)
	var resp *pb.SettleResponse
	var err error
	if commit {
		resp, err = t.client.Commit(t.ctx, &pb.CommitRequest{Fence: fence, Branch: ref})
	} else {
		resp, err = t.client.Rollback(t.ctx, &pb.RollbackRequest{Fence: fence, Branch: ref})
	}
	switch {
	case err != nil:
		return ack{err: rpc.FromError(err)}
	case !proto.Equal(ref, resp.GetBranch()):
		return ack{err: fmt.Errorf("a response for another branch: %v", resp.GetBranch())}
	}
	return ack{settled: resp.GetSettled()}
}

func (t *checkRun) commit(b branch)   { t.settle(b, true) }
func (t *checkRun) rollback(b branch) { t.settle(b, false) }

// settle sends a Commit or Rollback and compares the response with the Model.
func (t *checkRun) settle(b branch, commit bool) { t.settleWithFence(t.fence(), b, commit) }

func (t *checkRun) settleWithFence(fence *pb.Fence, b branch, commit bool) {
	got := t.ack(fence, b, commit)
	want := t.settleModel(b, commit)
	t.mu.Lock()
	committed := t.committed[b.Ref]
	t.mu.Unlock()
	switch {
	case want == pb.Settled_SETTLED_UNSPECIFIED:
		if rpc.ReasonOf(got.err) != rpc.ReasonOtherHeld {
			t.fail(verb(commit)+" of "+b.String(), "the error OTHER_HELD (UNAVAILABLE)", "%s", got)
		}
	case want == pb.Settled_HEURISTIC_HAZARD && got.settled == pb.Settled_HEURISTIC_ROLLBACK && !committed && b.Attempt.Less(t.highestFloor()):
		// The branch is forgotten, but the participant may still be able to prove the rollback.
	case got.settled != want:
		t.fail(verb(commit)+" of "+b.String(), want.String(), "%s", got)
	}
	t.compareHeld(b.ID)
}

// settleModel applies a decision to the Model and returns the expected response.
func (t *checkRun) settleModel(b branch, commit bool) pb.Settled {
	t.mu.Lock()
	defer t.mu.Unlock()
	m := t.model(b.ID)
	t.counts[b.key] += 0 // check the key even if nothing commits
	apply := m.Rollback
	if commit {
		apply = m.Commit
	}
	settled := apply(b.Ref)
	if settled == done {
		delete(t.open, b.Ref)
		if commit && !t.committed[b.Ref] {
			t.committed[b.Ref] = true
			t.counts[b.key]++
		}
	}
	if m.Held == nil {
		delete(t.results, b.ID)
	}
	return settled
}

// finish rolls back the branches that are still prepared and checks the effects.
func (t *checkRun) finish() {
	for _, b := range maps.Clone(t.open) {
		t.rollback(b)
	}
	t.checkEffects()
}

// abandon tries to roll back the branches of a failed or skipped check.
func (t *checkRun) abandon() {
	for _, b := range t.open {
		t.cluster.setAnswer(b, pb.BranchOutcome_ABORT)
		if t.ack(t.fence(), b, false).err != nil {
			return // it may be down; it will send an inquiry later
		}
	}
}

// compareHeld compares the prepared branch of id with the Model. Without a Harness it does nothing.
func (t *checkRun) compareHeld(id string) {
	if t.local == nil {
		return
	}
	var want []resource.Ref
	t.mu.Lock()
	if m := t.model(id); m.Held != nil {
		want = append(want, *m.Held)
	}
	t.mu.Unlock()
	if got := t.held(id); !slices.Equal(got, want) {
		t.fail("Held, about "+id, fmt.Sprint(want), "%v", got)
	}
}

// held returns the prepared branches of id. It requires a Harness.
func (t *checkRun) held(id string) (refs []resource.Ref) {
	held, err := t.local.rm.Held(t.ctx)
	if err != nil {
		t.fail("Held", "a list", "%v", err)
	}
	for _, h := range held {
		if h.ID == id {
			refs = append(refs, h.Ref)
		}
	}
	return refs
}

// finished returns the finished branches in the journal. It requires a Harness.
func (t *checkRun) finished() []resource.Ref {
	refs, err := t.local.rm.Finished(t.ctx, 1<<20)
	if err != nil {
		t.fail("Finished", "a list", "%v", err)
	}
	return refs
}

// expectFinished checks that the journal lists b as finished.
func (t *checkRun) expectFinished(b branch) {
	if t.local != nil && !slices.Contains(t.finished(), b.Ref) {
		t.fail("Finished", "a list with "+b.String(), "a list without it")
	}
}

// expectError checks that err has the given reason.
func (t *checkRun) expectError(sent string, err error, reason rpc.ErrorReason) {
	if rpc.ReasonOf(err) == reason {
		return
	}
	got := "no error"
	if err != nil {
		got = "the error " + rpc.FromError(err).Error()
	}
	t.fail(sent, fmt.Sprintf("the error %s (%s)", reason, reason.Code()), "%s", got)
}

// await reports whether ok becomes true within Patience.
func (t *checkRun) await(ok func() bool) bool { return await(t.ctx, t.cfg.Patience, ok) }

func (t *checkRun) sleep(d time.Duration) { _ = retry.Sleep(t.ctx, d) }

// crash kills the participant and waits until it serves again.
func (t *checkRun) crash() {
	if err := t.restart(t.ctx); err != nil {
		t.fail("kill -9 and a restart", "a running participant", "%v", err)
	}
}
