package demo

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/internal/localcluster"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// auditTimeout is how long an audit waits for unfinished transactions, or for the data of the latest bookings.
const auditTimeout = time.Second

// checks is the result of one audit, as the page reads it.
type checks struct {
	Time     time.Time `json:"time"`
	Bookings int       `json:"bookings"`
	// The first violation of each invariant; empty if it holds.
	Atomicity string `json:"atomicity"`
	Balances  string `json:"balances"`
}

// liveAudit checks the invariants while clients book. The participants have no common snapshot, so each audit holds
// new bookings back for a few milliseconds. It reads only what has changed since the last audit that passed.
type liveAudit struct {
	cluster *cluster
	latest  atomic.Pointer[checks]

	gate     sync.RWMutex         // shared by bookings; an audit holds it exclusively to use what follows
	verified map[string]*contents // the data of the last audit if it passed, by participant
	number   int64                // of the last booking before that audit
	stored   int                  // how many bookings the participants had then
}

// book makes one booking between two audits.
func (a *liveAudit) book(ctx context.Context) {
	a.gate.RLock()
	defer a.gate.RUnlock()
	a.cluster.book(ctx, nil)
}

// run audits once. While a participant or the quorum is missing, it has no result and latest stays as it is.
func (a *liveAudit) run(ctx context.Context) {
	a.gate.Lock()
	defer a.gate.Unlock()
	if a.verified != nil {
		ids := []string{} // not nil, which would read all bookings
		for n := a.number + 1; n <= a.cluster.bookings.Load(); n++ {
			ids = append(ids, bookingID(n))
		}
		data, err := a.readIdle(ctx, auditTimeout, ids)
		if err != nil {
			return
		}
		if found := a.check(data, func(name string) map[string]int64 { return a.verified[name].balances }); a.verified != nil {
			a.latest.Store(found)
			return
		}
		// The user may have booked on the command line, so only a full read can confirm a violation.
	}
	if data, err := a.readIdle(ctx, stepTimeout, nil); err == nil {
		a.latest.Store(a.check(data, initialBalances))
	}
}

// check checks data. If it passes, the next audit continues from it; otherwise the next audit reads everything.
func (a *liveAudit) check(data map[string]*contents, before func(string) map[string]int64) *checks {
	found := &checks{
		Time: time.Now(), Bookings: a.stored + len(data[seats].bookings),
		Atomicity: cmp.Or(checkAtomicity(data).violations...), Balances: cmp.Or(checkBalances(data, before).violations...),
	}
	if found.Atomicity == "" && found.Balances == "" {
		a.verified = data
		a.number = a.cluster.bookings.Load()
		a.stored = found.Bookings
	} else {
		a.verified = nil
		a.stored = 0
	}
	return found
}

// readIdle reads all stores within timeout. It fails unless no transaction commits meanwhile.
func (a *liveAudit) readIdle(ctx context.Context, timeout time.Duration, ids []string) (map[string]*contents, error) {
	before, err := a.idleLeader(ctx)
	if err != nil {
		return nil, err
	}
	reading, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	data, err := a.cluster.readStores(reading, ids)
	if err != nil {
		return nil, err
	}
	after, err := a.idleLeader(ctx)
	if err == nil && (after.GetCommits() != before.GetCommits() || after.GetStatus().GetTerm() != before.GetStatus().GetTerm()) {
		err = errors.New("a transaction may have committed during the audit")
	}
	return data, err
}

// idleLeader waits until the leader has no running transaction, and returns its statistics.
func (a *liveAudit) idleLeader(ctx context.Context) (leader *pb.StatisticsResponse, err error) {
	ctx, cancel := context.WithTimeout(ctx, auditTimeout)
	defer cancel()
	err = localcluster.Poll(ctx, func() bool {
		leader, _ = a.cluster.client.Statistics(ctx, a.cluster.client.Nodes()[0]) // after an error, it is not ready
		return leader.GetStatus().GetReady() && leader.GetPreparing()+leader.GetInDoubt() == 0
	})
	return leader, err
}
