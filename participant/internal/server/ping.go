package server

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/internal/retry"
	"github.com/concordat-tx/concordat/participant/internal/sqldb"
)

// The intervals between pings. A ping is one statement that shows whether this process reaches its database.
const (
	busyPingEvery = 250 * time.Millisecond
	// idlePingEvery also bounds the delay in noticing the first branch in an idle database.
	idlePingEvery = time.Second
	// standbyPingEvery applies to an idle database while the leader uses another endpoint. The ping keeps one connection
	// open, so it must come before the MySQL participant closes an unused one.
	standbyPingEvery = 3 * time.Second
)

// pingTimeout is how long a ping may take before the database counts as unreachable.
const pingTimeout = time.Second

var errSilent error = &TransientError{Err: fmt.Errorf("the database has not answered within %s", pingTimeout)}

// Ping is the result of a ping.
type Ping struct {
	Incarnation string // as the database has it now; empty if there was no answer
	Err         error  // also set if the answer came late, or if new connections fail
}

// reachability is what the pings and the settlements have shown.
type reachability struct {
	results   chan Ping // capacity 1; see Server.Pings
	failing   atomic.Bool
	lastError atomic.Value              // string: why the last failed ping has failed
	settledAt atomic.Pointer[time.Time] // when a Commit or Rollback last succeeded
}

// unreachable reports whether the leader should prefer another endpoint.
func (r *reachability) unreachable() bool {
	// Under load a ping waits for a connection. A switch to another agent would only add to that load.
	settledAt := r.settledAt.Load()
	onlyBusy := settledAt != nil && time.Since(*settledAt) < pingTimeout
	return r.failing.Load() && !onlyBusy
}

// databaseProblem returns why the database is unreachable or refuses new connections, or "".
func (s *Server) databaseProblem() string {
	if s.reach.unreachable() {
		text, _ := s.reach.lastError.Load().(string)
		return text
	}
	if err := s.loginProblem(); err != nil {
		return err.Error()
	}
	return ""
}

// Pings delivers the results of the pings. It drops those that the receiver is too slow for, and delivers nothing if
// the resource manager is not an ApplicationDatabase.
func (s *Server) Pings() <-chan Ping { return s.reach.results }

// pinger checks whether this process reaches its database.
type pinger struct {
	*Server
	timeout   retry.Timeout
	outageLog OutageLog
}

func newPinger(s *Server) *pinger {
	return &pinger{Server: s, outageLog: OutageLog{Logger: s.log, Failure: "cannot reach the database; retrying", Recovered: "the database answers again"}}
}

// pingLoop pings the database until ctx ends. While the database is idle, it also lets the other loops take turns
// running a round.
func (p *pinger) pingLoop(ctx context.Context, db sqldb.ApplicationDatabase) {
	var pinged time.Time
	nextTurn := time.Now().Add(turnEvery)
	for ; ctx.Err() == nil; p.awaitPing(ctx) {
		if p.awaitsDecision() {
			p.activity.markBusy()
		}

		// Polling starts a little early, so that the loops do not pause while a long branch is running.
		switch {
		case !p.activity.idleWithin(idlePingEvery): // the other loops find the branches
			pinged = time.Now()
			p.ping(ctx, p.readIncarnation)

		case p.standsBy(): // the endpoint in use finds them
			if p.reach.failing.Load() || time.Since(pinged) >= standbyPingEvery {
				pinged = time.Now()
				p.ping(ctx, p.readIncarnation)
			}

		default:
			p.ping(ctx, db.Poll)
			if !time.Now().Before(nextTurn) { // right after a ping, so that the round finds a free connection
				nextTurn = time.Now().Add(turnEvery)
				wake(p.activity.turns)
			}
		}
	}
}

// awaitPing waits until the next ping is due, or ctx ends.
func (p *pinger) awaitPing(ctx context.Context) {
	if retry.Sleep(ctx, busyPingEvery) != nil {
		return
	}
	if resumed, idle := p.activity.idle(); idle {
		select {
		case <-time.After(idlePingEvery - busyPingEvery):
		case <-resumed:
			p.activity.stagger(ctx)
		case <-ctx.Done():
		}
	}
}

// awaitsDecision reports whether something in the database waits for the cluster or an operator. It is not idle then.
func (p *pinger) awaitsDecision() bool {
	prepared, _ := p.oldest()
	return prepared > 0
}

func (p *pinger) readIncarnation(ctx context.Context) (sqldb.PollResult, error) {
	id, err := p.rm.Identity(ctx)
	return sqldb.PollResult{Incarnation: id.Incarnation}, err
}

// ping runs one statement, and records its result.
func (p *pinger) ping(ctx context.Context, statement func(context.Context) (sqldb.PollResult, error)) {
	// The statement's timeout can grow, so a separate timer reports a late answer.
	reported := make(chan struct{})
	silent := time.AfterFunc(pingTimeout, func() {
		defer close(reported)
		p.recordPing(Ping{Err: errSilent})
	})

	limited, done := p.timeout.Start(ctx, 2*pingTimeout)
	defer done()
	found, err := statement(limited)
	if late := !silent.Stop(); late {
		<-reported
		err = errSilent
	}

	if found.Branches {
		p.activity.markBusy()
	}
	if ctx.Err() == nil {
		p.recordPing(Ping{Incarnation: found.Incarnation, Err: err})
	}
}

func (p *pinger) recordPing(result Ping) {
	if result.Err != nil {
		p.reach.lastError.Store(result.Err.Error())
	}
	wasFailing := p.reach.failing.Swap(result.Err != nil)
	if wasFailing && result.Err == nil {
		p.rescanSoon() // a restart or a failover may have brought branches back
	}

	if result.Err == nil {
		result.Err = p.loginProblem()
	}
	if !p.cfg.InNode { // a node logs this together with the other problems of its agent
		p.outageLog.Report(result.Err)
	}
	select {
	case p.reach.results <- result:
	default:
	}
}
