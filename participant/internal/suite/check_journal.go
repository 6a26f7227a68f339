package suite

import (
	"cmp"
	"fmt"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

var describeChecks = []Check{
	{"describe/identity", "P14", 0,
		"the registry uses the kind and incarnation from Describe to recognize the participant's data", func(t *checkRun) {
			if _, err := t.client.Describe(t.ctx, &pb.DescribeRequest{}); err != nil {
				t.fail("Describe without a fence", "a response: a node sends this before it registers a participant", "%v", err)
			}
			t.newPrepared() // binds the data to the cluster
			d, err := t.describe(t.ctx, callTimeout)
			if err != nil {
				t.fail("Describe", "a response", "%v", err)
			}
			f := t.fence()
			const format = "name %q, cluster %q, generation %d, term %d"
			got := fmt.Sprintf(format, d.GetName(), d.GetClusterId(), d.GetGeneration(), d.GetTerm())
			want := fmt.Sprintf(format, t.name, t.clusterID, f.GetGeneration(), f.GetTerm())
			if got != want || d.GetKind() == "" || d.GetIncarnation() == "" || len(d.GetIncarnation()) > 64 {
				t.fail("Describe after a Prepare of this cluster", want+", a kind, an incarnation of 1 to 64 bytes",
					"%s, kind %q, incarnation %q", got, d.GetKind(), d.GetIncarnation())
			}
		}},
	{"describe/counts prepared branches", "P7", 0,
		"operators use this count to find in-doubt branches", func(t *checkRun) {
			t.newPrepared()
			if d, err := t.describe(t.ctx, callTimeout); err != nil || d.GetPrepared() == 0 {
				t.fail("Describe while a branch is prepared", "prepared of 1 or more", "%d, %v", d.GetPrepared(), err)
			}
		}},
}

// journalChecks test the state kept per transaction id. The Model supplies the expected responses.
var journalChecks = []Check{
	{"prepare/no effect before commit", "P5", effects,
		"other transactions would see changes that may still be rolled back", messages("prepare a1, rollback a1, prepare b1, commit b1")},
	{"prepare/twice", "P6", 0,
		"a retried Prepare must return the same vote without running the work again",
		messages("prepare a1, prepare a1, prepare a1, commit a1")},
	{"prepare/holds locks", "P5", effects | locks,
		"an update is lost if another transaction changes the data of a prepared branch", func(t *checkRun) {
			first := t.newPrepared()
			t.expectConflict(t.branchOn(first.key))
			t.commit(first)
			t.transact(t.branchOn(first.key))
		}},
	{"prepare/abort leaves nothing", "P5", effects,
		"a branch that votes ABORTED may never get a Rollback, so it must leave no changes or locks", func(t *checkRun) {
			b := t.newBranch()
			payload := fmt.Appendf(nil, `{"ops":[{"op":"add","key":%q,"delta":1},{"op":"add","key":%[1]q,"delta":-1,"min":1}]}`, b.key)
			code := pb.Reason_CONDITION
			if h := t.cfg.Harness; h != nil {
				payload = h.Refused(b.key)
				code = cmp.Or(h.RefusedCode, code)
			}
			b = b.withPayload(b.key, payload)
			for range 2 { // an ABORTED branch may run again (P9); this payload always fails
				if v := t.vote(b); !v.aborted(code) {
					t.fail("Prepare of "+string(payload), fmt.Sprintf("VOTE_ABORTED(%s): 0 is below min", code), "%s", v)
				}
				t.compareHeld(b.ID)
			}
			t.rollback(b)
			t.prepare(b)
			t.transact(t.branchOn(b.key))
		}},
	{"prepare/within its budget", "P11", effects | locks,
		"the transaction's other branches hold their locks while this one waits", func(t *checkRun) {
			// A lock wait ends with the budget. The limit allows for a slow machine.
			older := t.newBranch()
			holder := t.newPrepared()
			older = older.withPayload(holder.key, t.increment(holder.key))
			start := time.Now()
			t.expectConflict(older)
			if took := time.Since(start); took > callTimeout/2 {
				t.fail("Prepare with a budget of 150 ms, on a key that is locked", "a response when the budget expires", "a response after %s", took)
			}
			t.rollback(older)
			t.commit(holder)
		}},

	{"commit/twice", "P6", 0,
		"a Commit is retried if its acknowledgement is lost, and must take effect only once",
		messages("prepare a1, commit a1, commit a1, commit a1")},
	{"commit/unknown branch", "P6", 0,
		"DONE for a lost branch would hide that part of the transaction is missing", messages("commit a1, commit a1")},
	{"commit/of a rolled back branch", "P6", 0,
		"DONE would hide that the branch is not committed", messages("prepare a1, rollback a1, commit a1, rollback b1, commit b1")},
	{"commit/late prepare runs nothing", "P6", 0,
		"a Prepare that was delayed on the network would run the work a second time",
		messages("prepare a1, commit a1, prepare a1, commit a1")},

	{"rollback/twice", "P6", 0,
		"a Rollback is retried if its acknowledgement is lost", messages("prepare a1, rollback a1, rollback a1, rollback a1")},
	{"rollback/before prepare leaves a tombstone", "P6", 0,
		"a Rollback can overtake its Prepare, which would then acquire locks for an aborted transaction", func(t *checkRun) {
			b := t.newBranch()
			t.rollback(b)
			t.expectFinished(b)
			t.prepare(b)
			t.rollback(b)
		}},
	{"rollback/late prepare runs nothing", "P6", 0,
		"a rolled-back branch that is prepared again holds locks for a finished transaction",
		messages("prepare a1, rollback a1, prepare a1")},
	{"rollback/of a committed branch", "P6", 0,
		"DONE would hide that the branch is committed", messages("prepare a1, commit a1, rollback a1, commit a1")},

	{"attempt/older is refused", "P6", 0,
		"a late Prepare of an older attempt must not displace the newer one",
		messages("prepare a2, prepare a1, commit a1, rollback a1, prepare a2, commit a2, prepare a1, rollback a1")},
	{"attempt/newer takes over", "P6", 0,
		"after a failover or retry, the same work arrives with a newer attempt and must not block on its own locks",
		messages("prepare a1, prepare a2, prepare a1, commit a2, rollback a1")},
	{"attempt/commit of another attempt", "P6", 0,
		"the decision for one attempt would be applied to another, whose decision may differ",
		messages("prepare a1, commit a2, rollback a2, prepare a2, commit a1, rollback a1, prepare a2, rollback a2")},
	{"attempt/newer with other content", "P6", 0,
		"the prepared work would be replaced by different work",
		messages("prepare a1, prepare a2', commit a2', rollback a2', commit a1, rollback a2', prepare a2'")},
	{"attempt/other content", "P3", 0,
		"a request with the same id and attempt but a different digest must not affect the branch",
		messages("prepare a1, prepare a1', commit a1', rollback a1', prepare a1, commit a1, rollback a1', commit a1'")},
	{"attempt/reused id", "P6", 0,
		"a finished id can be reused while delayed requests from its first use still arrive",
		messages("prepare a2, commit a2, prepare a1, prepare a3, commit a2, rollback a2, prepare a2, commit a3, rollback a3, " +
			"prepare a5, commit a5, prepare a4', prepare a6', commit a5, rollback a5, prepare a5, commit a6', rollback a6'")},
}

// expectConflict checks that other cannot be prepared, because its key is locked.
func (t *checkRun) expectConflict(other branch) {
	var v vote
	t.await(func() bool { // after a restart, the budget may pass while the participant connects or stores the fence
		v = t.vote(other, func(r *pb.PrepareRequest) { r.BudgetMs = 150 })
		return rpc.ReasonOf(v.err) != rpc.ReasonOutcomeUnknown
	})
	if rpc.ReasonOf(v.err) != rpc.ReasonDeadline && !v.aborted(pb.Reason_CONFLICT, pb.Reason_TIMEOUT) {
		t.fail("Prepare of "+other.String()+" while another branch is prepared on that key",
			"VOTE_ABORTED(CONFLICT), which the cluster retries, or no vote within the budget of 150 ms", "%s", v)
	}
	t.compareHeld(other.ID)
}
