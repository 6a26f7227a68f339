package transactions

import (
	"cmp"
	"fmt"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/limit"
	"github.com/concordat-tx/concordat/node/internal/coordinator/interactive"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Limits bounds the load that a leader admits. Each identity gets a share of the first five; see limit.Quota.
type Limits struct {
	// InFlight limits the number of unfinished transactions, InFlightBytes their payloads and results.
	InFlight      int
	InFlightBytes int
	// Active limits the unfinished transactions whose participants respond; more would only delay the leader's
	// heartbeats. ActiveAtOne is the same limit per participant, so that a slow participant cannot use all
	// capacity. It must be below rpc.DefaultMaxStreams.
	Active, ActiveAtOne int
	// Undelivered bounds the branches of one participant whose last call failed.
	Undelivered int
	// Branches limits the branches of one transaction. It is at most fsm.MaxBranches.
	Branches int
}

// quotas divides the Limits of the whole cluster among the identities that submit transactions (ADR 0051).
type quotas struct{ unfinished, bytes, active limit.Quota }

func newQuotas(limits Limits) quotas {
	return quotas{
		unfinished: limit.Quota{Capacity: limits.InFlight, Of: "unfinished transactions (--max-in-flight)"},
		bytes:      limit.Quota{Capacity: limits.InFlightBytes, Of: "bytes of unfinished transactions (--max-in-flight-bytes)"},
		active:     limit.Quota{Capacity: limits.Active, Of: "active transactions (--max-active)"},
	}
}

// admit checks a new transaction against its submitter's share of the limits, and returns the size of its payloads. The
// caller holds rn.mu, so admit must not block.
func (rn *Runner) admit(submitter string, req *pb.SubmitRequest, receipts []interactive.PreparedBranch, names []string, records []*fsm.Participant) (bytes int, err error) {
	reject := func(reason string, e *rpc.Error) (int, error) {
		rn.Metrics.Rejected.WithLabelValues(reason).Inc()
		return 0, e
	}

	for i, name := range names {
		p := rn.Clients.Existing(name)
		if payloads := req.GetBranches(); i < len(payloads) {
			err = checkOpen(records[i], name, fmt.Sprintf("branches[%d]", i))
			bytes += len(payloads[i].GetPayload())
		} else {
			field := receipts[i-len(payloads)].Field
			if err = checkOpen(records[i], name, field); err == nil {
				err = checkAgent(records[i], p, field)
			}
		}
		if err != nil {
			return 0, err
		}

		if p == nil {
			continue // this leader has not used it yet, so it has no load
		}
		if p.Superseded() { // the transaction could only abort, although the newer generation may have committed its id
			return 0, rpc.ParticipantErrorf(name, rpc.ReasonParticipantUnavailable,
				"participant %s follows a newer generation than these nodes, which may have committed this id: see the alert history_lost", name)
		}
		if p.Blocked() {
			return 0, rpc.ParticipantErrorf(name, rpc.ReasonParticipantUnavailable,
				"the database of participant %s has lost commits or may have, and takes no new branches until an operator accepts that: see the alert lost_commits", name)
		}

		// These limits apply only to transactions with a branch at this participant.
		if p.Undelivered().Check(submitter, 1) != nil {
			e := rpc.Errorf(rpc.ReasonParticipantUnavailable,
				"participant %s does not answer and already has %d undelivered branches; restart it, or see the alert undelivered", name, p.Undelivered().Used())
			e.Participant = name
			e.RetryAfter = time.Second
			return reject("participant", e)
		}
		if q := p.Unacknowledged(); q != nil { // every node keeps their records
			if err := q.Check(submitter, 1); err != nil {
				return reject("participant", rpc.ParticipantErrorf(name, rpc.ReasonParticipantUnavailable,
					"at participant %s, %v; an operator must acknowledge them with 'concordat tx resolve'", name, err))
			}
		}
		if err := p.Active().Check(submitter, 1); err != nil {
			e := rpc.QuotaError(err)
			e.Participant = name
			return reject("load", e)
		}
	}

	// These limits apply to the whole cluster.
	q := &rn.quotas
	if err := cmp.Or(q.unfinished.Check(submitter, 1), q.bytes.Check(submitter, bytes), q.active.Check(submitter, 1)); err != nil {
		return reject("load", rpc.QuotaError(err))
	}
	if e := rn.Retention.CheckShareOfIDs(submitter, req.Since != nil); e != nil {
		return reject("load", e)
	}
	if rn.DiskLow() {
		return reject("disk", rpc.Errorf(rpc.ReasonDiskReserve, "the disk of this node is nearly full: new transactions are rejected until space is freed; running ones continue"))
	}
	return bytes, nil
}

// checkOpen returns an error unless p is registered and accepts new transactions.
func checkOpen(p *fsm.Participant, name, field string) error {
	var e *rpc.Error
	switch {
	case p == nil:
		e = rpc.Errorf(rpc.ReasonParticipantUnknown, "%s: participant %q is not registered; wait for its agent or check that agent's log, or add it with 'concordat participants add'", field, name)
	case p.Open() && p.Quarantine != nil:
		e = rpc.QuarantinedError(name)
	case p.Open() && p.Detached():
		e = rpc.DetachedError(name)
	case p.Open():
		return nil
	default:
		e = rpc.Errorf(rpc.ReasonParticipantDraining, "%s: participant %s is %s and accepts no new transactions", field, name, p.State)
	}
	e.Participant = name
	e.Field = field
	return e
}

// checkAgent returns an error unless the leader may take a receipt of a participant as its vote. The participant's
// fence may show that the log is old (P14), so the first probe must have ended. It need not have succeeded.
func checkAgent(r *fsm.Participant, p *participants.Client, field string) error {
	switch {
	case !participants.IsSQL(r):
		return rpc.FieldErrorf(field, "a receipt of a PostgreSQL, MariaDB or MySQL participant", "one of %s, whose kind is %q", r.Name, r.Kind)
	case p == nil || !p.HasBeenProbed():
		return rpc.ParticipantErrorf(r.Name, rpc.ReasonNotReady, "the leader is checking with participant %s whether its log is complete; try again", r.Name)
	}
	return nil
}

// updateCounters updates the counts of undelivered branches and active transactions that admit checks.
func (t *transaction) updateCounters() {
	inactive := t.backlog && !t.shared.retired
	for i, p := range t.participants {
		b := &t.handler.branches[i]
		failing := !t.shared.retired && t.shared.driver.Branch(i).Err != nil
		if failing != b.failing {
			b.failing = failing
			p.AddUndelivered(t.submitter, plusOrMinusOne(failing))
		}
		inactive = inactive || failing
	}
	t.setInactive(inactive)
}

// setInactive sets whether t is exempt from Limits.Active and Limits.ActiveAtOne. A transaction is inactive if an
// earlier leader decided it, or while the last call to one of its branches has failed.
func (t *transaction) setInactive(inactive bool) {
	if inactive == t.handler.inactive {
		return
	}
	t.handler.inactive = inactive
	t.runner.inactive.Add(int64(plusOrMinusOne(inactive)))
	t.countActive(plusOrMinusOne(!inactive))
}

// countActive adds n to the active transactions of t's submitter. It updates all branches, so that a participant that is
// down does not use up the capacity of the others.
func (t *transaction) countActive(n int) {
	t.runner.quotas.active.Add(t.submitter, n)
	for i, p := range t.participants {
		if t.branchAt(p.Name) == i {
			p.AddActive(t.submitter, n)
		}
	}
}

func plusOrMinusOne(up bool) int {
	if up {
		return 1
	}
	return -1
}
