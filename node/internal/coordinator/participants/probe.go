package participants

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/connectivity"

	"github.com/concordat-tx/concordat/node/internal/coordinator/alert"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// This file is the leader's health check. A probe is a Describe call to one endpoint. It shows whether the endpoint
// answers, whether it serves the registered participant and data, and whether it reaches its database. One goroutine
// for each participant probes all endpoints in rounds, and Client.update then chooses the endpoint to use.
//
// Only one endpoint is in use. The other agents of a database are standbys, and learn that from their probes.

// The timeouts of a probe.
const (
	// probeTimeout bounds one probe, and probePause is the interval between probes of a participant that is down. A
	// restart is thus detected within 150 ms, and a healed partition within a second.
	probeTimeout = 500 * time.Millisecond
	probePause   = 100 * time.Millisecond
	// FirstProbeWait is how long a request waits for the first probe of a participant.
	FirstProbeWait = 2 * probeTimeout
	// maxProbeTimeout bounds the probes of an endpoint that is slow; see adaptTimeout.
	maxProbeTimeout = 4 * time.Second
)

// The intervals between rounds while a participant is reachable; see probeInterval.
const (
	// checkEvery is the probe interval for a reachable participant.
	checkEvery = 5 * time.Second
	// checkBusyEvery and checkIdleEvery replace it for a database. Only a probe reveals that an agent has lost its database.
	checkBusyEvery = 500 * time.Millisecond
	checkIdleEvery = time.Second
	// idleStandbyRest is how long probes skip a standby endpoint of an idle database. Its sum with checkIdleEvery must
	// stay below 5 s, after which an agent stops relying on DescribeRequest.standby.
	idleStandbyRest = 3500 * time.Millisecond
)

// When a participant counts as busy.
const (
	// busyFor is how long a participant counts as busy after a call about a branch.
	busyFor = 2 * time.Second
	// wakeStandbysAfter is how long such calls must continue before the standbys are told. They then open sessions for
	// a takeover, which is not worthwhile for a single transaction.
	wakeStandbysAfter = 250 * time.Millisecond
)

// Probed returns a channel that is closed once a probe has succeeded, or every endpoint has failed one.
func (p *Client) Probed() <-chan struct{} { return p.probed }

// HasBeenProbed reports whether the channel of Probed is closed.
func (p *Client) HasBeenProbed() bool {
	select {
	case <-p.probed:
		return true
	default:
		return false
	}
}

// RequestProbe triggers the next round of probes immediately, without waiting for the result.
func (p *Client) RequestProbe() {
	p.endDeferral()
	select {
	case p.probeNow <- struct{}{}:
	default:
	}
}

// run probes the participant periodically and on request, until ctx is done.
func (p *Client) run(ctx context.Context) {
	for requested := true; ctx.Err() == nil; {
		p.ProbeAll(ctx, requested)
		p.owner.Hooks.Probed(ctx, p)

		select {
		case <-ctx.Done():
		case <-p.probeNow:
			requested = true
		case <-time.After(p.probeInterval()):
			requested = false
		}
	}
	p.update(func() { p.endpoints = nil })
}

// probeInterval returns the time until the next round of probes.
func (p *Client) probeInterval() time.Duration {
	switch {
	case p.unreachable() != nil:
		return time.Duration(max(1, len(p.Endpoints()))) * probePause
	case !p.isDatabase():
		return checkEvery
	case p.Busy():
		return checkBusyEvery
	}
	return checkIdleEvery
}

// isDatabase reports whether the participant's endpoints are agents, any of which can take over from another.
func (p *Client) isDatabase() bool {
	return p.hasDatabase.Load() || slices.ContainsFunc(p.Endpoints(), Endpoint.InNode)
}

func (p *Client) markBusy() {
	now := int64(p.state.Now())
	if wasIdle := p.busyUntil.Swap(now+int64(busyFor)) <= now; wasIdle {
		p.busySince.Store(now)
	}
}

// needsStandbys reports whether the calls of the last busy period have continued for wakeStandbysAfter.
func (p *Client) needsStandbys() bool {
	return time.Duration(p.busyUntil.Load()-p.busySince.Load()) >= busyFor+wakeStandbysAfter
}

// Busy reports whether the leader has called the participant about a branch, or heard of a failure there, within busyFor.
func (p *Client) Busy() bool { return p.state.Now() < time.Duration(p.busyUntil.Load()) }

// ProbeAll probes the registered endpoints concurrently. Unless the round was requested, it skips those for which
// mayRest is true.
func (p *Client) ProbeAll(ctx context.Context, requested bool) {
	p.Refresh()
	var probes sync.WaitGroup
	for _, e := range p.Endpoints() {
		if !requested && p.mayRest(e) {
			continue
		}
		probes.Go(func() {
			if err := p.probe(ctx, e); ctx.Err() == nil {
				p.recordProbe(e.Address, err)
			}
		})
	}
	probes.Wait()
}

// mayRest reports whether e is a healthy standby of an idle database, and has been told so recently.
func (p *Client) mayRest(e Endpoint) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	isHealthyStandby := e.healthy() && e.Address != p.inUse
	toldRecently := time.Since(e.toldStandby) < idleStandbyRest
	return !p.Busy() && isHealthyStandby && toldRecently
}

// probe returns an error unless the registered participant answers at an endpoint.
func (p *Client) probe(ctx context.Context, e Endpoint) (err error) {
	address := e.Address
	start := time.Now()
	isDatabase := p.isDatabase()

	// The endpoint in use is probed over the connection that its calls use, and any other over its spare one.
	p.mu.Lock()
	standby := isDatabase && p.inUse != "" && p.inUse != address
	if registered := p.endpoint(address); registered != nil && standby {
		registered.toldStandby = start
	}
	conn := p.conn
	shared := p.conn != nil && address == p.inUse
	if !shared {
		conn, err = p.dial(address)
	}
	p.mu.Unlock()
	if err != nil {
		return err
	}

	wasConnecting := conn.GetState() != connectivity.Ready
	ctx, cancel := context.WithTimeout(ctx, e.timeout)
	defer cancel()
	busy := isDatabase && p.Busy() && (!standby || p.needsStandbys())
	d, err := p.owner.describe(ctx, conn, &pb.DescribeRequest{Standby: standby, Busy: busy})

	downButConnected := e.Problem != nil && conn.GetState() == connectivity.Ready
	if err == nil || downButConnected {
		p.adaptTimeout(address, time.Since(start))
	}

	if !shared {
		// A handshake that takes longer than one probe must be able to finish during the next.
		handshakeTimedOut := wasConnecting && rpc.ReasonOf(err) == rpc.ReasonDeadline
		keep := !IsUnreachable(err) || handshakeTimedOut
		defer p.release(address, conn, keep)
	}

	switch {
	case err == nil:
		if err := p.identify(d); err != nil {
			return err
		}
		if raised(d, "nodes") != nil {
			return errNoNodes
		}
		p.recordDatabase(address, d)
		p.bind(ctx, conn)
	case e.Problem == nil && !IsUnreachable(err): // it was identified before, and it still responds
		return nil
	}
	return err
}

// raised returns the participant's alert of that name, or nil.
func raised(d *pb.DescribeResponse, name string) *pb.Alert {
	for _, a := range d.GetAlerts() {
		if a.GetName() == name {
			return a
		}
	}
	return nil
}

// adaptTimeout gives the next probe twice the time that the last one took. It applies after a response, and to an
// endpoint that counts as down although it completes handshakes. With a fixed timeout, a slow one would stay down.
func (p *Client) adaptTimeout(address string, took time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if e := p.endpoint(address); e != nil {
		e.timeout = min(max(2*took, probeTimeout), maxProbeTimeout)
	}
}

// identify checks the name, cluster, incarnation and fence in a probe's response.
func (p *Client) identify(d *pb.DescribeResponse) error {
	switch {
	case d.GetName() != p.Name:
		return rpc.Errorf(rpc.ReasonWrongParticipant, "is participant %q", d.GetName())
	case d.GetClusterId() != "" && d.GetClusterId() != p.state.ClusterID:
		return rpc.Errorf(rpc.ReasonWrongCluster, "belongs to cluster %s", d.GetClusterId())
	}
	switch r := p.state.Participant(p.Name); {
	case !Callable(r): // since the probe began
		return twophase.ErrDown
	case r.Incarnation != "" && d.GetIncarnation() != r.Incarnation:
		return rpc.Errorf(rpc.ReasonWrongIncarnation, "has other data (incarnation %s) than the registered ones (%s): an operator must accept them",
			d.GetIncarnation(), r.Incarnation)
	}
	p.lostBranches.Store(raised(d, alert.LostDecision))
	return p.owner.Hooks.Compare(p.Name, d)
}

// recordDatabase stores whether the process at an endpoint reaches its database. recordProbe then acts on it.
func (p *Client) recordDatabase(address string, d *pb.DescribeResponse) {
	unreachable := d.GetDatabaseUnreachable()
	p.mu.Lock()
	defer p.mu.Unlock()
	if e := p.endpoint(address); e != nil {
		hasProblem := unreachable || d.GetCannotConnect()
		if hasProblem && e.healthy() { // the problem is new
			e.since = time.Now()
		}
		if unreachable && address == p.inUse {
			p.NoteFailure()
		}
		e.databaseProblem = d.GetDatabaseProblem()
		e.noDatabase = unreachable
		e.cannotConnect = d.GetCannotConnect()
	}
}

// recordProbe stores the result of a probe.
func (p *Client) recordProbe(address string, err error) {
	timedOut := rpc.ReasonOf(err) == rpc.ReasonDeadline
	p.update(func() {
		e := p.endpoint(address)
		if e == nil {
			return // removed during the probe
		}
		if err != nil && address == p.inUse { // a standby may stay down for days, which says nothing about the database
			p.NoteFailure()
		}

		// Tolerate a first timeout, and any timeout while calls still succeed. Timeouts are common on a busy
		// machine, and reconnecting fails every call in flight.
		last := time.Duration(p.lastResponse.Load())
		callsSucceed := last > 0 && p.state.Now()-last < slowCall
		isFirstTimeout := !e.timedOut
		if timedOut && (isFirstTimeout || callsSucceed) {
			e.timedOut = true
			p.RequestProbe()
			return
		}

		if err != nil && e.Problem == nil {
			e.since = time.Now()
		}
		e.Problem = err
		e.timedOut = timedOut
	})
}
