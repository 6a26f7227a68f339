package steps

import "time"

// network connects nodes and participants. Client calls are lost at random but never partitioned.
type network struct {
	sim *simulator
	cut [nodeCount + participantCount][nodeCount + participantCount]bool // from, to
}

// Addresses are indexes: nodes first, then participants.
func (n *node) addr() int           { return n.i }
func (p *simParticipant) addr() int { return nodeCount + p.i }

func (x *network) up(from, to int) bool { return !x.cut[from][to] }

func (x *network) connected(a, b int) bool { return !x.cut[a][b] && !x.cut[b][a] }

// delay returns a random message delay, occasionally a very long one.
func (x *network) delay() time.Duration {
	if x.sim.chance(x.sim.odds.delay) {
		x.sim.counts["delayed"]++
		return x.sim.between(time.Millisecond, 3*time.Second)
	}
	return x.sim.between(100*time.Microsecond, 2*time.Millisecond)
}

// send schedules the arrival e, sometimes twice. It returns false if the message is lost.
func (x *network) send(from, to int, e event) bool {
	sim := x.sim
	if !x.up(from, to) {
		return false
	}
	if sim.chance(sim.odds.lose) {
		sim.counts["messages lost"]++
		return false
	}
	sim.queue.add(sim.now+x.delay(), e)
	if sim.chance(sim.odds.double) {
		sim.counts["doubled"]++
		sim.queue.add(sim.now+sim.between(0, 10*time.Second), e)
	}
	return true
}

// failureDelay returns how long the sender of a lost message takes to notice the broken connection.
func (x *network) failureDelay() time.Duration {
	return x.sim.between(time.Millisecond, 200*time.Millisecond)
}
