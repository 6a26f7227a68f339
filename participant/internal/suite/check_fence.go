package suite

import (
	"fmt"
	"slices"

	"github.com/concordat-tx/concordat/participant/internal/branchref"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

var fenceChecks = []Check{
	{"fence/other cluster", "P14", 0,
		"two clusters that share a participant would settle each other's branches", func(t *checkRun) {
			t.rejectsAll("of another cluster", rpc.ReasonWrongCluster, func(f *pb.Fence) { f.ClusterId = "another" })
		}},
	{"fence/other participant", "P14", 0,
		"a wrong endpoint in the registry would run one service's work on another's data", func(t *checkRun) {
			t.rejectsAll("whose fence names another participant", rpc.ReasonWrongParticipant, func(f *pb.Fence) { f.Participant += "-2" })
			v := t.vote(t.newBranch(), func(r *pb.PrepareRequest) { r.Branch.Participant += "-2" })
			t.expectError("Prepare of a branch of another participant", v.err, rpc.ReasonWrongParticipant)
		}},
	{"fence/other incarnation", "P14", 0,
		"a restored store may have lost prepared branches, so it must not vote until an operator accepts it", func(t *checkRun) {
			t.rejectsAll("for data of another incarnation", rpc.ReasonWrongIncarnation, func(f *pb.Fence) { f.Incarnation = "restored" })
			t.prepare(t.newBranch(), func(r *pb.PrepareRequest) { r.Fence.Incarnation = "" }) // empty matches any incarnation
		}},
	{"fence/stale term", "P14", 0,
		"a deposed leader would collect votes for a transaction that its successor has aborted", func(t *checkRun) {
			before := t.newPrepared()
			late := t.newBranch()
			old := t.fence()
			t.newLeader(false)
			t.prepare(before) // a new leader resends Prepare (P9)
			t.expectError("Prepare with a stale term", t.vote(late, withFence(old)).err, rpc.ReasonStaleTerm)
			t.commit(before)
		}},
	{"fence/decisions of any term", "P14", 0,
		"a decision is final even if an old leader sends it; rejecting it leaves the branch in doubt", func(t *checkRun) {
			old := t.fence()
			kept := t.newPrepared()
			undone := t.newPrepared()
			t.newLeader(false)
			t.newPrepared()
			t.settleWithFence(old, kept, true)
			t.settleWithFence(old, undone, false)
		}},

	{"floor/prepare below it is refused", "P8", 0,
		"finished branches below the floor are forgotten, so a delayed Prepare would run them again", func(t *checkRun) {
			late, next := t.newBranch(), t.newBranch()
			t.prepare(next, withFloor(next.Attempt)) // at the floor, so accepted
			t.prepare(late)                          // carries no floor; the highest floor received applies
			t.commit(next)
		}},
	{"floor/held branches stay", "P8", 0,
		"the floor can pass a prepared branch whose decision has not been delivered yet", func(t *checkRun) {
			held := t.newPrepared()
			undone := t.newPrepared()
			next := t.newBranch()
			t.prepare(next, withFloor(next.Attempt))
			t.commit(held)
			t.rollback(undone)
		}},
	{"forget/only finished branches", "P8", 0,
		"a branch that is forgotten while its requests can still arrive may run twice", func(t *checkRun) {
			// A branch is forgotten only if it is both finished and below the floor.
			gone := t.newPrepared()
			unfinished := t.newPrepared()
			above := t.newPrepared()
			undone := t.newBranch()
			for _, b := range []branch{gone, unfinished, above} {
				t.commit(b)
			}
			t.rollback(undone)
			t.finishBelow(above.Attempt, gone.Ref, above.Ref, undone.Ref) // above and undone are not below it
			t.awaitForgetting(gone)
			for _, b := range []branch{unfinished, above, undone} {
				t.expectFinished(b)
				t.prepare(b)
				t.commit(b)
				t.rollback(b)
			}
			t.prepare(gone)
			if a := t.ack(t.fence(), gone, true); a.settled != done && a.settled != pb.Settled_HEURISTIC_HAZARD {
				t.fail("Commit of "+gone.String()+", which was committed and finished", "SETTLED_DONE, or HEURISTIC_HAZARD if it is forgotten", "%s", a)
			}
		}},
}

func withFence(fence *pb.Fence) func(*pb.PrepareRequest) {
	return func(r *pb.PrepareRequest) { r.Fence = fence }
}

func withFloor(floor rpc.Attempt) func(*pb.PrepareRequest) {
	return func(r *pb.PrepareRequest) { r.Fence.Floor = rpc.AttemptProto(floor) }
}

// rejectsAll checks that Prepare, Commit and Rollback with a modified fence fail and change nothing.
func (t *checkRun) rejectsAll(what string, reason rpc.ErrorReason, change func(f *pb.Fence)) {
	held := t.newPrepared()
	fresh := t.newBranch()
	fence := t.fence()
	change(fence)
	t.expectError("Prepare "+what, t.vote(fresh, withFence(fence)).err, reason)
	for _, commit := range []bool{true, false} {
		t.expectError(verb(commit)+" "+what, t.ack(fence, held, commit).err, reason)
	}
	if _, err := t.sendBatch(fence, decision{held, false}); rpc.ReasonOf(err) != rpc.ReasonUnimplemented {
		t.expectError("SettleBatch "+what, err, reason)
	}
	t.prepare(held)
	t.commit(held)
	t.commit(fresh) // nothing was prepared
}

// finishBelow marks branches as finished and raises the floor. It also sends the floor in a fence, because a
// participant need not ask about branches above the floor it knows.
func (t *checkRun) finishBelow(floor rpc.Attempt, finished ...resource.Ref) {
	t.cluster.finish(floor, finished...)
	t.prepare(t.newBranch(), withFloor(floor))
}

// awaitForgetting waits until the participant has learned that b is finished and had time to forget it.
func (t *checkRun) awaitForgetting(b branch) {
	if !t.await(func() bool { return t.cluster.count(inquiry{b.Ref, true}) > 0 }) {
		if t.cfg.Harness != nil { // the Go runtime always asks
			t.fail("a floor above "+b.String(), "an inquiry whether it is finished", "none within %s", t.cfg.Patience)
		}
		t.skip(fmt.Sprintf("the participant did not ask within %s which branches it may forget; this is safe, but its journal grows without bound", t.cfg.Patience))
	}
	// A Commit of a forgotten branch returns HEURISTIC_HAZARD. Keeping the branch is also allowed.
	t.await(func() bool { return t.ack(t.fence(), b, true).settled == pb.Settled_HEURISTIC_HAZARD })
}

var generationChecks = []Check{
	{"generation/older branches are kept", "P14", 0,
		"a new generation may have lost history, so its answers about older branches are unreliable", func(t *checkRun) {
			// In a new generation, a prepared branch is kept without inquiries.
			b := t.newPrepared()
			t.newLeader(true)
			t.newPrepared()
			asked := t.cluster.inquiries(b)
			// An earlier inquiry must not get the ABORT.
			t.awaitNextInquiries()
			t.cluster.setAnswer(b, pb.BranchOutcome_ABORT)
			t.sleep(t.cfg.Silence)
			if now := t.cluster.inquiries(b); now > asked+1 { // one may have been in flight
				t.fail(fmt.Sprintf("no decision for %s, prepared before generation %d", b, t.fence().GetGeneration()),
					"no inquiries: the branch waits for an operator", "%d inquiries", now-asked)
			}
			t.commit(b) // an operator's decision arrives as a regular Commit
		}},
	{"generation/older branches are listed", "P14", 0,
		"an operator can settle only the branches that the leader finds", func(t *checkRun) {
			// ListPrepared shows a branch of an older generation until it is settled.
			b := t.newPrepared()
			t.newLeader(true)
			t.newPrepared()
			expect := func(req *pb.ListPreparedRequest, want ...resource.Ref) {
				req.Participant = t.name
				page, err := t.client.ListPrepared(t.ctx, req)
				var got []resource.Ref
				for _, p := range page.GetBranches() {
					got = append(got, branchref.FromProto(p.GetBranch()))
				}
				if err != nil || !slices.Equal(got, want) {
					t.fail(fmt.Sprintf("ListPrepared with {%v}", req), fmt.Sprint("the branches ", want), "%v, error %v", got, err)
				}
			}
			expect(&pb.ListPreparedRequest{Id: b.ID}, b.Ref)
			expect(&pb.ListPreparedRequest{Id: b.ID, After: b.ID})
			t.commit(b)
			expect(&pb.ListPreparedRequest{Id: b.ID})
		}},
	{"generation/older branches are not taken over", "P14", 0,
		"the lost history may have committed the branch elsewhere, and the new attempt may abort", func(t *checkRun) {
			b := t.newPrepared()
			t.newLeader(true)
			again := b.at(t.nextAttempt())
			t.prepare(again)
			t.rollback(again)
			t.commit(b)
		}},
	{"generation/older commits are not repeated", "P14", 0,
		"a restored cluster does not know the id, and begins it again when the client retries", func(t *checkRun) {
			b := t.newPrepared()
			t.commit(b)
			t.newLeader(true)
			t.prepare(b.at(t.nextAttempt()))
		}},
	{"generation/older messages are refused", "P14", 0,
		"after a restore from backup, surviving nodes of the old generation must be fenced off", func(t *checkRun) {
			t.newPrepared()
			old := t.fence()
			b := t.newBranch()
			old.Generation--
			b.Attempt.Generation--
			b.Priority = b.Attempt
			t.expectError("Prepare of an older generation", t.vote(b, withFence(old)).err, rpc.ReasonWrongGeneration)
			t.expectError("Commit of an older generation", t.ack(old, b, true).err, rpc.ReasonWrongGeneration)
		}},
}
