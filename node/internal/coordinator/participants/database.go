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

// DatabaseStatus is what the watcher of a database has found. Only the watcher writes it.
type DatabaseStatus struct {
	// Unwritten means that this leader has started an epoch that is not in the participant's row yet.
	Unwritten atomic.Bool
	// Blocked means that the last check has found that an operator must accept the instance.
	Blocked atomic.Bool
	// FinishedBelow is an Attempts.FinishedBelow that the logged watermark covers, or nil.
	FinishedBelow atomic.Pointer[fsm.Attempt]
}

// ErrPending is the error of Pending.
var ErrPending error = rpc.Errorf(rpc.ReasonUnreachable, "%w: its database has restarted or failed over, and is not admitted yet", twophase.ErrDown)

// Pending returns an error while no instance of the participant's database may get calls about branches (F2).
func (p *Client) Pending() error {
	if !p.hasDatabase.Load() {
		return nil
	}
	if d := p.state.Database(p.Name); d != nil && (!d.Admitted() || p.Database.Unwritten.Load()) {
		return ErrPending
	}
	return nil
}

// UpdateReach makes Clients.ReachOf follow a change of Pending.
func (p *Client) UpdateReach() { p.update(func() {}) }

// InstanceAdmitted lets the branches continue that have waited while Pending returned an error.
func (p *Client) InstanceAdmitted() {
	p.UpdateReach()
	p.RequestProbe() // the other agents learn the instance from its fence
	p.owner.Hooks.Wake(p.Name)
}

// MarkOtherServers says which agents reach only another server than the cluster uses, so that the client avoids them.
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
	conn, shared := p.conn, p.conn != nil && address == p.inUse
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

// Failures returns a channel that holds at most one call of NoteFailure.
func (p *Client) Failures() <-chan struct{} { return p.failure }

// NoteFailure has the agent in use make a new connection, because something has failed that a moved address would
// explain (F3). It does nothing for a participant without a database.
func (p *Client) NoteFailure() {
	if !p.hasDatabase.Load() {
		return
	}
	select {
	case p.failure <- struct{}{}:
	default:
	}
}

// NoteFailureAt takes a caller's word that a run has failed at a participant. That may be the only sign of a moved
// address: the new server refuses every branch, so the leader makes no call. Lies cost the database at most one
// connection a second.
func (cs *Clients) NoteFailureAt(caller *access.Caller, participant string) {
	if participant != "" && caller.SeesParticipant(participant) && cs.State.Database(participant) != nil {
		p := cs.Get(participant)
		p.markBusy()
		p.NoteFailure()
	}
}
