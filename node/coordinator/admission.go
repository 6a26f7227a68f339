package coordinator

import (
	"fmt"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// admit checks a new transaction against the limits and returns the size of its payloads. The caller holds l.mu,
// so admit must not block.
func (l *Leadership) admit(req *pb.SubmitRequest, participants []*fsm.Participant) (bytes int, err error) {
	reject := func(reason string, e *rpc.Error) (int, error) {
		l.metrics.rejected.WithLabelValues(reason).Inc()
		return 0, e
	}
	lim := l.Config.Limits
	for i, b := range req.GetBranches() {
		name := b.GetParticipant()
		if err := checkOpen(participants[i], name, fmt.Sprintf("branches[%d]", i)); err != nil {
			return 0, err
		}
		bytes += len(b.GetPayload())
		p := l.clients[name]
		if p == nil {
			continue
		}
		// These limits apply only to transactions with a branch at this participant.
		if n := p.undelivered.Load(); n >= int64(lim.Undelivered) {
			e := rpc.Errorf(rpc.ReasonParticipantUnavailable,
				"participant %s does not answer and already has %d undelivered branches; restart it or give them up", name, n)
			e.Participant, e.RetryAfter = name, time.Second
			return reject("participant", e)
		}
		if n := p.active.Load(); n >= int64(lim.ActiveAtOne) {
			e := overloaded("participant %s has %d active branches (limit %d)", name, n, lim.ActiveAtOne)
			e.Participant = name
			return reject("load", e)
		}
	}
	if len(l.transactions) >= lim.InFlight || l.bytes+bytes > lim.InFlightBytes {
		return reject("load", overloaded("%d transactions with %d bytes are in flight (limits %d and %d)", len(l.transactions), l.bytes, lim.InFlight, lim.InFlightBytes))
	}
	if active := len(l.transactions) - int(l.inactive.Load()); active >= lim.Active {
		return reject("load", overloaded("%d transactions are active (limit %d)", active, lim.Active))
	}
	if l.DiskLow() {
		return reject("disk", rpc.Errorf(rpc.ReasonDiskReserve, "the disk of this node is nearly full: new transactions are rejected until space is freed; running ones continue"))
	}
	return bytes, nil
}

// checkOpen returns an error unless p is registered and accepts new transactions.
func checkOpen(p *fsm.Participant, name, field string) error {
	var e *rpc.Error
	switch {
	case p == nil:
		e = rpc.Errorf(rpc.ReasonParticipantUnknown, "%s: participant %q is not registered; add it with 'concordat participants add'", field, name)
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

// addBytes adds the size of a vote's result to the bytes in flight.
func (l *Leadership) addBytes(t *transaction, bytes int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	t.bytes += bytes
	l.bytes += bytes
}
