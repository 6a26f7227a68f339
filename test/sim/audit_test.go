package sim

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/history"
)

// data is the final content of all participants.
type data map[cell]string

func (sim *simulation) readAll() data {
	all := data{}
	for _, host := range sim.participantHosts {
		for after, more := "", true; more; {
			ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
			r, err := sim.client.ScanKV(ctx, host, &pb.ScanRequest{After: after, Limit: 5000})
			cancel()
			if err != nil {
				sim.fail("scan %s: %v", host, err)
				return nil
			}
			for _, item := range r.GetItems() {
				after = item.GetKey()
				all[cell{host, after}] = string(item.GetValueJson())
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
		ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
		r, err := l.sim.client.Abort(ctx, &pb.AbortRequest{Id: t.id, Since: &t.since})
		cancel()
		switch {
		case rpc.ReasonOf(err) == rpc.ReasonExpired: // the cluster has forgotten it; audit infers the outcome from the data
		case err != nil:
			l.sim.fail("%s: cannot determine the outcome: %v", t.id, err)
		default:
			t.outcome, t.reason = r.GetOutcome(), r.GetReason()
		}
	}
}

// audit compares the outcomes that clients received with the participants' data.
func (l *load) audit(all data) {
	sim := l.sim
	for _, t := range l.txns {
		var has []string
		for _, host := range t.participants {
			switch v, ok := all[cell{host, t.mark()}]; {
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
	sum, final := 0, map[cell][]int{}
	for c, v := range all {
		var err error
		if strings.HasPrefix(c.key, "acct/") {
			n := 0
			if err = json.Unmarshal([]byte(v), &n); n < 0 {
				err = fmt.Errorf("overdrawn")
			}
			sum += n
		} else if strings.HasPrefix(c.key, "list/") {
			var list []int
			err = json.Unmarshal([]byte(v), &list)
			final[c] = list
		}
		if err != nil {
			sim.fail("%v is %s: %v", c, v, err)
		}
	}
	if want := len(sim.participantHosts) * accounts * initialBalance; sum != want {
		sim.fail("total balance is %d, want %d", sum, want)
	}
	l.auditLists(final)
}

// auditLists checks that all transactions, plain reads and the final lists are strictly serializable.
func (l *load) auditLists(final map[cell][]int) {
	began := l.sim.began
	var txns []*history.Txn
	for _, t := range slices.Concat(l.txns, l.plainReads) {
		txns = append(txns, t.history(began))
	}
	end := &history.Txn{ID: "final read", Outcome: history.Committed, Call: int64(time.Since(began)), Return: int64(time.Since(began)) + 1, Ops: reads(final)}
	found := history.CheckLists(append(txns, end))
	for _, a := range found.Anomalies {
		l.sim.fail("%s", a)
	}
}

// history converts t for the checker. In each branch the append, if any, precedes the read.
func (t *txn) history(began time.Time) *history.Txn {
	h := &history.Txn{ID: t.id, Outcome: history.Unknown, Call: int64(t.began.Sub(began)), Return: int64(time.Since(began))}
	switch {
	case t.outcome == pb.Outcome_COMMIT:
		h.Outcome = history.Committed
	case t.outcome == pb.Outcome_ABORT || t.rejected:
		h.Outcome = history.Aborted
	}
	if !t.ended.IsZero() {
		h.Return = int64(t.ended.Sub(began))
	}
	for _, c := range t.appended {
		h.Ops = append(h.Ops, history.Op{Key: c.String(), Append: true, Value: int64(t.n)})
	}
	h.Ops = append(h.Ops, reads(t.read)...)
	return h
}

// reads converts lists to read operations, sorted by key.
func reads(lists map[cell][]int) (ops []history.Op) {
	for _, c := range slices.SortedFunc(maps.Keys(lists), func(a, b cell) int { return strings.Compare(a.String(), b.String()) }) {
		list := make([]int64, len(lists[c]))
		for i, n := range lists[c] {
			list[i] = int64(n)
		}
		ops = append(ops, history.Op{Key: c.String(), List: list})
	}
	return ops
}

// auditAborts fails for each abort that was not caused by a condition, a conflict or a client's request (P9).
func (l *load) auditAborts() {
	for _, t := range l.txns {
		switch t.reason.GetCode() {
		case pb.Reason_CONDITION, pb.Reason_CONFLICT, pb.Reason_REQUESTED:
		case pb.Reason_LOST:
			if !t.mayBeLost() {
				l.sim.fail("%s lost an open branch: %v", t.id, t.reason)
			}
		default:
			if t.outcome == pb.Outcome_ABORT {
				l.sim.fail("%s aborted: %v", t.id, t.reason)
			}
		}
	}
}
