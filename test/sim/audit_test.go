package sim

import (
	"cmp"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/history"
)

// readAll returns the final content of all participants by host/key, or nil after a failure.
func (sim *simulation) readAll() map[string]string {
	all := map[string]string{}
	for _, host := range sim.participantHosts {
		for after, more := "", true; more; {
			r, err := sim.client.ScanKV(sim.within(30*time.Second), host, &pb.ScanRequest{After: after, Limit: 5000})
			if err != nil {
				sim.fail("scan %s: %v", host, err)
				return nil
			}
			for _, item := range r.GetItems() {
				after = item.GetKey()
				all[host+"/"+after] = string(item.GetValueJson())
			}
			more = r.GetMore()
		}
	}
	return all
}

// resolveUnknown determines the outcomes that clients did not receive. It runs after all faults have ended.
func (l *load) resolveUnknown() {
	for _, t := range l.txns {
		if t.outcome != pb.Outcome_OUTCOME_UNSPECIFIED || t.rejected {
			continue
		}
		r, err := l.sim.client.Abort(l.sim.within(30*time.Second), &pb.AbortRequest{Id: t.id, Since: &t.since})
		switch {
		case rpc.ReasonOf(err) == rpc.ReasonExpired: // the cluster has forgotten it; audit infers the outcome from the data
		case err != nil:
			l.sim.fail("%s: cannot determine the outcome: %v", t.id, err)
		default:
			t.outcome = r.GetOutcome()
			t.reason = r.GetReason()
		}
	}
}

// audit compares the outcomes that clients received with the participants' data, and checks that all transactions,
// plain reads and the final lists are strictly serializable.
func (l *load) audit(all map[string]string) {
	sim := l.sim
	for _, t := range l.txns {
		var has []string
		for _, host := range t.participants {
			switch v, ok := all[host+"/"+t.mark()]; {
			case v == "1":
				has = append(has, host)
			case ok:
				sim.fail("%s was executed %s times at %s", t.id, v, host)
			}
		}
		switch {
		case len(has) != 0 && len(has) != len(t.participants):
			sim.fail("%s is partially committed: at %v of %v; the client received %v", t.id, has, t.participants, t.outcome)
		case t.outcome == pb.Outcome_COMMIT && len(has) == 0:
			sim.fail("%s was acknowledged as COMMIT and is lost", t.id)
		case (t.outcome == pb.Outcome_ABORT || t.rejected) && len(has) != 0:
			sim.fail("%s is committed, but the client received %v (rejected: %v); began at %s, error: %v", t.id, t.outcome, t.rejected, t.began.Sub(sim.began), t.err)
		case len(has) > 0:
			t.outcome = pb.Outcome_COMMIT // inferred from the data
		}
	}
	sum := 0
	final := &txn{id: "final read", outcome: pb.Outcome_COMMIT, began: time.Now(), ended: time.Now().Add(1)}
	for _, key := range slices.Sorted(maps.Keys(all)) {
		if strings.Contains(key, "/list/") {
			l.recordRead(final, key, []byte(all[key]))
		} else if strings.Contains(key, "/acct/") {
			balance, err := strconv.Atoi(all[key])
			if sum += balance; err != nil || balance < 0 {
				sim.fail("the balance of %s is %s", key, all[key])
			}
		}
	}
	if want := len(sim.participantHosts) * accounts * initialBalance; sum != want {
		sim.fail("total balance is %d, want %d", sum, want)
	}
	var txns []*history.Txn
	for _, t := range slices.Concat(l.txns, l.plainReads, []*txn{final}) {
		txns = append(txns, t.history(sim.began))
	}
	for _, a := range history.CheckLists(txns).Anomalies {
		sim.fail("%s", a)
	}
}

// history converts t for the checker of strict serializability.
func (t *txn) history(began time.Time) *history.Txn {
	h := &history.Txn{ID: t.id, Outcome: history.Unknown, Ops: t.ops}
	h.Call = int64(t.began.Sub(began))
	h.Return = int64(cmp.Or(t.ended, time.Now()).Sub(began))
	switch {
	case t.outcome == pb.Outcome_COMMIT:
		h.Outcome = history.Committed
	case t.outcome == pb.Outcome_ABORT || t.rejected:
		h.Outcome = history.Aborted
	}
	return h
}

// auditAborts fails for each abort that was not caused by a condition, a conflict or a client's request (P9).
func (l *load) auditAborts() {
	for _, t := range l.txns {
		switch t.reason.GetCode() {
		case pb.Reason_CONDITION, pb.Reason_CONFLICT, pb.Reason_REQUESTED:
		default:
			if t.outcome == pb.Outcome_ABORT {
				l.sim.fail("%s aborted: %v", t.id, t.reason)
			}
		}
	}
}
