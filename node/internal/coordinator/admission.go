package coordinator

import (
	"cmp"
	"fmt"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/limit"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// quotas divides the Limits of the whole cluster among the identities that submit transactions (ADR 0051).
type quotas struct{ unfinished, bytes, active limit.Quota }

func newQuotas(l Limits) quotas {
	return quotas{
		unfinished: limit.Quota{Capacity: l.InFlight, Of: "unfinished transactions (--max-in-flight)"},
		bytes:      limit.Quota{Capacity: l.InFlightBytes, Of: "bytes of unfinished transactions (--max-in-flight-bytes)"},
		active:     limit.Quota{Capacity: l.Active, Of: "active transactions (--max-active)"},
	}
}

// admit checks a new transaction against its submitter's share of the limits, and returns the size of its payloads. The
// caller holds l.mu, so admit must not block.
func (l *Leadership) admit(submitter string, req *pb.SubmitRequest, receipts []preparedBranch, names []string, participants []*fsm.Participant) (bytes int, err error) {
	reject := func(reason string, e *rpc.Error) (int, error) {
		l.metrics.rejected.WithLabelValues(reason).Inc()
		return 0, e
	}

	for i, name := range names {
		p := l.clients[name]
		if payloads := req.GetBranches(); i < len(payloads) {
			err = checkOpen(participants[i], name, fmt.Sprintf("branches[%d]", i))
			bytes += len(payloads[i].GetPayload())
		} else {
			field := receipts[i-len(payloads)].field
			if err = checkOpen(participants[i], name, field); err == nil {
				err = checkAgent(participants[i], p, field)
			}
		}
		if err != nil {
			return 0, err
		}

		if p == nil {
			continue // this leader has not used it yet, so it has no load
		}
		if p.superseded.Load() { // the transaction could only abort, although the newer generation may have committed its id
			return 0, participantErrorf(name, rpc.ReasonParticipantUnavailable,
				"participant %s follows a newer generation than these nodes, which may have committed this id: see the alert history_lost", name)
		}
		if p.watch.blocked.Load() {
			return 0, participantErrorf(name, rpc.ReasonParticipantUnavailable,
				"the database of participant %s has lost commits or may have, and takes no new branches until an operator accepts that: see the alert lost_commits", name)
		}

		// These limits apply only to transactions with a branch at this participant.
		if p.undelivered.Check(submitter, 1) != nil {
			e := rpc.Errorf(rpc.ReasonParticipantUnavailable,
				"participant %s does not answer and already has %d undelivered branches; restart it, or see the alert undelivered", name, p.undelivered.Used())
			e.Participant, e.RetryAfter = name, time.Second
			return reject("participant", e)
		}
		if q := p.unacknowledged.Load(); q != nil { // every node keeps their records
			if err := q.Check(submitter, 1); err != nil {
				return reject("participant", participantErrorf(name, rpc.ReasonParticipantUnavailable,
					"at participant %s, %v; an operator must acknowledge them with 'concordat tx resolve'", name, err))
			}
		}
		if err := p.active.Check(submitter, 1); err != nil {
			e := rpc.QuotaError(err)
			e.Participant = name
			return reject("load", e)
		}
	}

	// These limits apply to the whole cluster.
	q := &l.quotas
	if err := cmp.Or(q.unfinished.Check(submitter, 1), q.bytes.Check(submitter, bytes), q.active.Check(submitter, 1)); err != nil {
		return reject("load", rpc.QuotaError(err))
	}
	if e := l.checkShareOfIDs(submitter, req.Since != nil); e != nil {
		return reject("load", e)
	}
	if l.DiskLow() {
		return reject("disk", rpc.Errorf(rpc.ReasonDiskReserve, "the disk of this node is nearly full: new transactions are rejected until space is freed; running ones continue"))
	}
	return bytes, nil
}

// checkShareOfIDs refuses a new id of the identity that has the most, once the retention is full: the id would be
// forgotten early, and a late retry would run again. A retry with a since cannot, because it gets EXPIRED.
func (l *Leadership) checkShareOfIDs(submitter string, hasSince bool) *rpc.Error {
	if hasSince || l.mostIDs.Load() != submitter {
		return nil
	}
	e := rpc.Errorf(rpc.ReasonOverloaded, "the cluster remembers %d ids (--retention-outcomes), and %s has the most; "+
		"send the field since, or try again when its older ids have passed --retention", l.Config.Retention.Outcomes, submitter)
	e.RetryAfter = time.Second
	return e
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
	e.Participant, e.Field = name, field
	return e
}
