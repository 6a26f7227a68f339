package participants

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/twophase"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/access"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// This file has what a client needs to follow a database to another server. Package dbwatch chooses that server.

// databaseStatus is what the watcher of a database has reported.
type databaseStatus struct {
	unwritten     atomic.Bool
	blocked       atomic.Bool
	finishedBelow atomic.Pointer[fsm.Attempt]
}

// Blocked reports whether the last check found that an operator must accept the database's instance.
func (p *Client) Blocked() bool { return p.database.blocked.Load() }

// SetBlocked records the result of a check.
func (p *Client) SetBlocked(blocked bool) { p.database.blocked.Store(blocked) }

// BeginEpoch records that this leader is starting an epoch, which is neither checked nor in the participant's row yet.
func (p *Client) BeginEpoch() {
	p.database.unwritten.Store(true)
	p.database.blocked.Store(false)
}

// WatermarkLogged records that the participant's row has the current epoch, and that the logged watermark covers the
// attempts before finishedBelow. It reports whether this is the first call since BeginEpoch.
func (p *Client) WatermarkLogged(finishedBelow fsm.Attempt) (first bool) {
	p.database.finishedBelow.Store(&finishedBelow)
	return p.database.unwritten.Swap(false)
}

// ErrPending is the error of Pending.
var ErrPending error = rpc.Errorf(rpc.ReasonUnreachable, "%w: its database has restarted or failed over, and is not admitted yet", twophase.ErrDown)

// Pending returns an error while no instance of the participant's database may get calls about branches (F2).
func (p *Client) Pending() error {
	if !p.hasDatabase.Load() {
		return nil
	}
	if d := p.state.Database(p.Name); d != nil && (!d.Admitted() || p.database.unwritten.Load()) {
		return ErrPending
	}
	return nil
}

// UpdateReach makes Clients.ReachOf follow a change of Pending.
func (p *Client) UpdateReach() { p.update(func() {}) }

// InstanceAdmitted wakes the branches that were waiting while Pending returned an error.
func (p *Client) InstanceAdmitted() {
	p.UpdateReach()
	p.RequestProbe() // the other agents learn the instance from its fence
	p.owner.Hooks.Wake(p.Name)
}

// MarkOtherServers marks the agents that reach only servers other than the one in use, so that the client avoids them.
// reachesOther must not call the client.
func (p *Client) MarkOtherServers(reachesOther func(address string) bool) {
	p.update(func() {
		for i := range p.endpoints {
			e := &p.endpoints[i]
			otherServer := reachesOther(e.Address)
			if otherServer && e.healthy() {
				e.since = time.Now()
			}
			e.otherServer = otherServer
		}
	})
}

// CallAgent makes a call to one endpoint, which need not be the one in use.
func (p *Client) CallAgent(ctx context.Context, address string, timeout time.Duration, call func(context.Context, pb.ParticipantClient) error) (err error) {
	p.mu.Lock()
	conn := p.conn
	shared := p.conn != nil && address == p.inUse
	if !shared {
		conn, err = p.dial(address)
	}
	p.mu.Unlock()
	if err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	err = call(ctx, pb.NewParticipantClient(conn))
	if !shared {
		p.release(address, conn, !IsUnreachable(err))
	}
	return err
}

// Failures returns the channel that NoteFailure signals. It buffers one signal.
func (p *Client) Failures() <-chan struct{} { return p.failure }

// NoteFailure reports a failure that could mean that the database's address now points to another server. The agent in
// use is then asked to open a new connection (F3). It does nothing for a participant without a database.
func (p *Client) NoteFailure() {
	if !p.hasDatabase.Load() {
		return
	}
	p.endDeferral()
	select {
	case p.failure <- struct{}{}:
	default:
	}
}

// NoteFailureAt handles a caller's unverified report that a run failed at a participant. This may be the only sign that
// the address points to a new server: that server rejects every branch, so the leader never has a reason to call it.
// False reports cost the database at most one connection per second.
func (cs *Clients) NoteFailureAt(caller *access.Caller, participant string) {
	if participant != "" && caller.SeesParticipant(participant) && cs.State.Database(participant) != nil {
		p := cs.Get(participant)
		p.markBusy()
		p.NoteFailure()
	}
}
