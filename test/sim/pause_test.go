package sim

import (
	"context"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// TestSimPauses takes snapshots and restore points of the databases during every kind of fault (S1 to S6).
func TestSimPauses(t *testing.T) {
	testgroup.Swarm(t)
	runSeeds(t, time.Minute/12, func(p profile) profile { return p.interactive().withPauses() }, faults)
}

// TestSimPausesWithFailovers takes snapshots while the databases change their servers.
func TestSimPausesWithFailovers(t *testing.T) {
	testgroup.Swarm(t)
	runSeeds(t, time.Minute/12, func(p profile) profile { return p.withFailovers().withPauses() }, databaseFaults)
}

func (p profile) withPauses() profile {
	p.pauses = true
	return p
}

// moment has the states of the listed branches of each run, as snapshots or recovered databases show them.
type moment map[*run][]appdb.State

// pauseOften takes snapshots and restore points until ctx is done. Its calls are subject to faults, and it is often late.
func (l *load) pauseOften(ctx context.Context) {
	c := l.sim.newClient("c9")
	random := l.sim.newRandom()
	defer c.Close()

	for sleep(ctx, upTo(random, 500*time.Millisecond)) == nil {
		take := l.takeSnapshots
		what := "snapshots"
		if !l.sim.profile.failovers && random.IntN(3) == 0 { // a failover would find stamps, and call the operator
			take = l.takePoint
			what = "points"
		}

		m := take(c, random)
		if m == nil {
			what = "refused pauses"
		}
		l.mu.Lock()
		l.moments = append(l.moments, what)
		l.mu.Unlock()

		for r, states := range m {
			missing := slices.Contains(states, appdb.Prepared) || slices.Contains(states, appdb.Absent)
			if missing && slices.Contains(states, appdb.Committed) {
				l.sim.fail("%s have a part of %s: its branches are %q", what, r, states)
			}
		}
	}
}

// takeSnapshots returns nil unless Resume succeeds.
func (l *load) takeSnapshots(c *client.Client, random *rand.Rand) moment {
	const limit = 300 * time.Millisecond
	p, err := c.Pause(l.sim.within(5*time.Second), &pb.PauseRequest{Participants: l.sim.profile.databases, LimitMs: uint32(limit.Milliseconds())})
	if err != nil {
		return nil
	}

	m := moment{}
	for _, d := range p.GetDatabases() {
		time.Sleep(upTo(random, limit>>random.IntN(4))) // paces the caller, in virtual time
		db := l.sim.databases[d.GetParticipant()]
		var server *appdb.Server
		db.withLock(func() { server = db.instances[d.GetInstance()] })
		l.observe(m, db, server)
	}

	if _, err := c.Resume(l.sim.within(5*time.Second), &pb.ResumeRequest{Token: p.GetToken()}); err != nil {
		return nil
	}
	return m
}

// takePoint returns what a recovery to a new restore point finds, or nil.
func (l *load) takePoint(c *client.Client, _ *rand.Rand) moment {
	point, err := c.CreatePoint(l.sim.within(5*time.Second), &pb.CreatePointRequest{Exclude: l.sim.participantHosts})
	if err != nil {
		return nil
	}

	m := moment{}
	for _, target := range point.GetTargets() {
		db := l.sim.databases[target.GetParticipant()]
		recovered := db.primary().RecoverTo(target.GetPosition())
		if recovered.Stamp() != point.GetStamp() {
			l.sim.fail("%s has the stamp %q at the point %s", db.name, recovered.Stamp(), point.GetStamp())
		}
		l.observe(m, db, recovered)
	}
	return m
}

// observe adds what one server has of the runs that were submitted.
func (l *load) observe(m moment, db *database, server *appdb.Server) {
	l.mu.Lock()
	runs := slices.DeleteFunc(slices.Clone(l.runs), func(r *run) bool { return r.submitted.IsZero() })
	l.mu.Unlock()

	for _, r := range runs {
		for _, b := range db.branchesOf(r) {
			// An operator may have accepted the loss of a branch that is not known to be of the current epoch.
			state := b.on(server).State
			mayBeLost := l.sim.profile.failovers && b.epoch != server.Row().Epoch
			if state == appdb.Committed || !mayBeLost {
				m[r] = append(m[r], state)
			}
		}
	}
}
