package steps

import "time"

// scheduleFault injects faults at random intervals until the fault phase ends.
func (sim *simulator) scheduleFault() {
	sim.after(sim.between(0, 2*sim.odds.fault), "fault", "-", "", func() {
		if !sim.healing {
			sim.scheduleFault()
			sim.injectFault()
		}
	})
}

func (sim *simulator) injectFault() {
	n, p := sim.anyNode(), sim.anyParticipant()
	switch sim.rng.IntN(12) {
	case 0:
		sim.crashNode(n)
	case 1:
		sim.depose()
	case 2:
		sim.reestablish()
	case 3, 4:
		if p.up {
			p.crashAndRestart("")
		}
	case 5, 6:
		sim.cutLink(n, sim.rng.IntN(processCount), sim.rng.IntN(2) == 0)
	case 7:
		sim.isolate(n.addr, sim.between(50*time.Millisecond, 2*time.Second))
	case 8:
		sim.jumpClock(n, p)
	case 9, 10:
		if n.up {
			sim.tracef("%s takes a snapshot", n.name)
			n.takeSnapshot()
		}
	default:
		if n.up {
			n.install(sim.anyNode())
		}
	}
}

func (sim *simulator) crashNode(n *node) {
	if !n.up {
		return
	}
	sim.counts["node crashes"]++
	sim.tracef("%s crashes", n.name)
	n.crash()
	sim.after(sim.between(10*time.Millisecond, 1500*time.Millisecond), "recover", n.name, "", func() {
		if !n.up {
			sim.tracef("starts again at index %d", n.snapIndex)
			n.start()
		}
	})
}

// depose elects another node. The old leader does not notice immediately.
func (sim *simulator) depose() {
	if old := sim.raft.leader; old != nil && sim.raft.electOne(old) {
		sim.counts["leaders deposed"]++
	}
}

// reestablish ends the leadership and starts a new one in the same term.
func (sim *simulator) reestablish() {
	n := sim.raft.leader
	if n == nil || n.leadership == nil || !n.majority() {
		return
	}
	sim.counts["leaderships reestablished"]++
	sim.tracef("%s leads term %d again", n.name, sim.raft.term)
	n.leadership.end()
	n.establish(sim.raft.term)
}

func (sim *simulator) cutLink(n *node, b int, oneWay bool) {
	a := n.addr
	if a == b || !n.connected(b) {
		return
	}
	sim.cut[a][b] = true
	if oneWay {
		sim.counts["one-way cuts"]++
	} else {
		sim.cut[b][a] = true
		sim.counts["links cut"]++
	}
	sim.tracef("link from %d to %d is cut, one-way: %t", a, b, oneWay)
	sim.after(sim.between(20*time.Millisecond, 3*time.Second), "recover", "-", "", func() {
		sim.cut[a][b], sim.cut[b][a] = false, false
	})
}

// isolate cuts a node off from everything.
func (sim *simulator) isolate(addr int, d time.Duration) {
	sim.counts["links cut"]++
	sim.tracef("%d is cut off", addr)
	set := func(cut bool) {
		for i := range processCount {
			if i != addr {
				sim.cut[i][addr], sim.cut[addr][i] = cut, cut
			}
		}
	}
	set(true)
	sim.after(d, "recover", "-", "", func() { set(false) })
}

// jumpClock moves a monotonic clock forward, as after a pause, or a wall clock in either direction.
func (sim *simulator) jumpClock(n *node, p *simParticipant) {
	switch sim.rng.IntN(3) {
	case 0:
		sim.counts["wall clock jumps"]++
		n.wall = sim.between(-time.Hour, time.Hour)
	case 1:
		sim.counts["clock jumps"]++
		n.skew += sim.between(0, 2*time.Second)
		if n.leadership != nil && !n.leadership.ended {
			for _, tx := range n.leadership.order {
				if !tx.busy {
					tx.scheduleTimer()
				}
			}
		}
	default:
		sim.counts["clock jumps"]++
		p.skew += sim.between(0, 2*time.Second)
	}
}

// heal ends all faults.
func (sim *simulator) heal() {
	sim.healing = true
	sim.cut = [processCount][processCount]bool{}
	for _, n := range sim.nodes {
		if !n.up {
			n.start()
		}
	}
	for _, p := range sim.participants {
		if !p.up {
			p.start()
		}
	}
	sim.raft.scheduleElection(100 * time.Millisecond)
	for _, c := range sim.clients {
		c.crashed = false
	}
	sim.settleAbandoned()
}

// settleAbandoned plays an operator who applies the logged decision to given-up branches once the cluster has
// forgotten them.
func (sim *simulator) settleAbandoned() {
	sim.after(time.Second, "operator", "op", "", func() {
		sim.settleAbandoned()
		for _, p := range sim.participants {
			for _, r := range p.disk.heldRecords() {
				ref := r.ref()
				if b := sim.oracle.branch(ref.Attempt, p); b != nil && b.gaveUp && sim.oracle.attempts[ref.Attempt].forgotten {
					p.settleByHand(ref, sim.oracle.attempts[ref.Attempt].decision == committed, true)
				}
			}
		}
	})
}
