package history

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/internal/coordinator/participants"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// Deps is what a Checker needs.
type Deps struct {
	State   *replicated.State
	Clients *participants.Clients
	// End ends the leadership, which must not outlive its generation.
	End context.CancelFunc
}

// Checker compares the log with the fences of the participants. It is safe for concurrent use.
type Checker struct {
	Deps
	// OnQuarantine is called when a participant's second claim has made the decisions of older transactions uncertain. It
	// must be set before the first Compare.
	OnQuarantine func()

	ending   atomic.Bool   // a new generation is being logged
	claiming chan struct{} // a mutex that proposeGeneration holds while it waits for the log
}

// New returns a Checker.
func New(d Deps) *Checker { return &Checker{Deps: d, claiming: make(chan struct{}, 1)} }

// Compare checks the log against the fence that a participant has stored. If the log is older, it logs the
// participant's claim and returns an error.
func (h *Checker) Compare(participant string, d *pb.DescribeResponse) error {
	if h.outdated() {
		return replicated.NotLeader(h.State.Replica)
	}
	p := h.Clients.Existing(participant)
	// A participant registered during this leadership may have seen this term under an earlier name.
	first := p != nil && p.Uncalled()
	if !h.logIsOlderThan(d, first) {
		if p != nil {
			p.MarkCompared()
		}
		return nil
	}
	// The fence may come from a newer leader. In that case this node is deposed, and no history is lost.
	if err := h.State.Verify(h.State.Ctx); err != nil {
		return err
	}
	// A detached participant gets here only by registering, so an operator has moved it to this restored cluster.
	if r := h.State.Participant(participant); d.GetGeneration() > h.State.Generation && (r == nil || !r.Detached() || d.GetGeneration()-h.State.Generation > participants.MaxGenerationStep) {
		if p != nil {
			p.MarkSuperseded()
		}
		return rpc.Errorf(rpc.ReasonWrongGeneration, "%w", participants.SupersededError{Theirs: d.GetGeneration(), Ours: h.State.Generation})
	}
	return h.logClaim(participant, d)
}

// logIsOlderThan reports whether a participant has seen history that this leader's log lacks. first is true if
// this leadership has not sent the participant any call yet.
func (h *Checker) logIsOlderThan(d *pb.DescribeResponse, first bool) bool {
	floor := rpc.AttemptFrom(d.GetFloor())
	switch {
	case d.GetClusterId() != h.State.ClusterID:
		return false
	case d.GetGeneration() != h.State.Generation:
		return d.GetGeneration() > h.State.Generation
	case h.State.Generation > 1 && !h.hasRegistered(d):
		return true // another restore chose the same generation number (P14)
	case d.GetTerm() > h.State.Term, d.GetTerm() == h.State.Term && first && !h.State.Continued:
		return true // the participant has seen another leader in this term or a later one
	case floor.Generation != h.State.Generation:
		return false
	}
	newest := replicated.Read(h.State, func(m *fsm.Machine) fsm.Attempt { return m.NewestBegun(floor.Generation, floor.Term) })
	// The leader that sent this floor had decided every attempt below it, and had applied the Begin of the
	// preceding attempt or a newer one. A log that lacks either is older.
	return floor.Sequence > newest.Sequence+1 || h.State.Attempts.Floor().Less(floor)
}

// hasRegistered reports whether the participant, or its data under another name, has an endpoint in this log. If
// not, no leader of this log has called it since the restore.
func (h *Checker) hasRegistered(d *pb.DescribeResponse) bool {
	return slices.ContainsFunc(replicated.Read(h.State, (*fsm.Machine).Participants), func(p *fsm.Participant) bool {
		return !p.Detached() && (p.Name == d.GetName() || p.Incarnation != "" && p.Incarnation == d.GetIncarnation())
	})
}

// presumeAbortAfter is how long a new leader waits for the remaining participants before it answers ABORT about an
// attempt that is not in its log.
const presumeAbortAfter = 2 * time.Second

// Unchecked reports whether a participant has shown that the log is old, or this leader still waits for one
// that may show it.
func (h *Checker) Unchecked() bool {
	return h.ending.Load() || h.State.Now() < presumeAbortAfter && slices.ContainsFunc(h.State.Registered(), func(p *fsm.Participant) bool {
		return !p.Detached() && p.Quarantine == nil && !h.Clients.Get(p.Name).Compared()
	})
}

// NotReady returns the error for a request about an id that must wait while Unchecked is true.
func NotReady(id string) error {
	return rpc.TxnErrorf(id, rpc.ReasonNotReady, "the leader is checking with the participants whether its log is complete; try again")
}
