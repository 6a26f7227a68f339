package twophase

import "github.com/concordat-tx/concordat/fsm"

// Reach is what the leader knows about a participant. A branch is prepared after those with a higher Reach have voted,
// so that it holds no locks while the transaction waits for a participant that is down.
type Reach uint8

// The values of Reach.
const (
	Up        Reach = iota
	wasDown         // it answers probes again, but may fail again before it votes
	NotProbed       // a new leader does not know yet
	Down
)

// updateReach reads the Reach of the branches that have not voted. With Config.InOrder, a participant that is back
// returns to its place, because only an order that all transactions share prevents deadlocks.
func (d *Driver) updateReach() {
	for i := range d.branches {
		b := &d.branches[i]
		if b.Answer.Vote != fsm.VoteNone {
			continue
		}
		reach := d.cfg.Reach(d.rec.Branches[i].Participant)
		if reach == Up && b.reach > wasDown {
			b.Err = nil // it may now wait for another branch, and no call would replace the error
		}
		if reach == Up && !d.inOrder && (b.reach == Down || b.reach == wasDown) {
			reach = wasDown
		}
		b.reach = reach
	}
}

// waitsForAnother reports whether the Prepare of branch i must wait for another branch's vote. With Config.InOrder,
// branches of equal Reach are prepared in the order of their participants' names.
func (d *Driver) waitsForAnother(i int) bool {
	b := &d.branches[i]
	for j := range d.branches {
		other := &d.branches[j]
		sooner := other.reach > b.reach || other.reach == b.reach && d.inOrder && d.rec.Branches[j].Participant < d.rec.Branches[i].Participant
		if sooner && other.Answer.Vote == fsm.VoteNone && !b.inFlight {
			return true
		}
	}
	return false
}
