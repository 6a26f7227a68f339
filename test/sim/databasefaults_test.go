package sim

import (
	"slices"
	"time"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
)

// admissionTimeout is the time within which the cluster must use a new primary, not counting the operator's hesitation.
// It allows for a check that runs into its time limit.
const admissionTimeout = 20 * time.Second

// withFailovers returns p with interactive transactions on databases that change their servers.
func (p profile) withFailovers() profile {
	p = p.interactive()
	p.failovers = true
	p.faultInterval *= 2 // a database needs some commits that it can lose
	return p
}

// Most of these faults do not wait for the cluster, so the next one may meet a check, or a loss that is not accepted yet.
var databaseFaults = []fault{
	{"no loss: database restarts", false, anyDatabase, withoutOperator(restarts)},
	{"no loss: database down beyond the retention", false, anyDatabase, withoutOperator(staysDown)},
	{"no loss: switchover", false, anyDatabase, withoutOperator(switchesOver)},
	{"no loss: switchover while the watermark is stuck", false, anyDatabase, withoutOperator(switchesOverBehind)},
	{"loss: failover", false, anyDatabase, failsOver},
	{"loss: failover after the retention", false, anyDatabase, failsOverLate},
	{"loss: failover to a standby that had stopped", false, anyDatabase, failsOverToStale},
	{"loss: former primary stays up", false, anyDatabase, leavesPrimaryRunning},
	{"loss: failback", false, anyDatabase, failsBack},
	{"loss: failovers in quick succession", false, anyDatabase, flaps},
	{"loss: failover during another fault", false, anyDatabase, failsOverDuringFault},
	{"loss: another fault during the check", false, anyDatabase, disturbsCheck},
	{"loss: an agent sleeps through a failover", false, databaseWithAgents, agentSleeps},
	{"choice: an agent stays with the former primary", false, anyDatabase, splitsAgents},
	{"choice: one agent reaches a copy", false, databaseWithAgents, misleadsOneAgent},
	{"choice: all agents reach a restored dump", false, anyDatabase, misleadsAllAgents},
	{"any fault of a node or participant", false, anyDatabase, otherFault},
}

func anyDatabase(n *nemesis) string        { return n.pick(n.profile.databases) }
func databaseWithAgents(n *nemesis) string { return n.profile.databases[0] }

// awaitInUse waits until the cluster uses the primary. A new epoch for an earlier primary may still be on its way into
// the log, so it waits twice.
func (db *database) awaitInUse() bool {
	const surveyEvery = 30 * time.Second // only a survey finds it if the agent in use still reaches a former primary (F3)
	limit := surveyEvery + admissionTimeout + db.sim.profile.maxHesitation()
	db.sim.mustPoll(limit, "the cluster uses the primary of "+db.name, func() bool {
		return db.inUse() && sleep(db.sim.ctx, time.Second) == nil && db.inUse()
	})
	return !db.sim.failed()
}

// withoutOperator returns a fault that makes a change which loses nothing. The cluster must then continue by itself.
func withoutOperator(change func(*nemesis, *database)) func(*nemesis, string) bool {
	return func(n *nemesis, name string) bool {
		db := n.databases[name]
		if !db.awaitInUse() {
			return false
		}

		db.choosesNothing.Store(true)
		defer db.choosesNothing.Store(false)
		before := db.acceptances.Load()
		change(n, db)
		n.mustPoll(admissionTimeout, name+" has lost nothing and continues", db.inUse)
		if db.acceptances.Load() != before {
			n.fail("%s has lost nothing, and needed an operator", name)
		}
		return true
	}
}

func restarts(n *nemesis, db *database) {
	db.primary().Stop()
	n.wait()
	db.restart(db.primary())
}

func staysDown(n *nemesis, db *database) {
	db.primary().Stop()
	n.outlastRetention()
	if n.random.IntN(2) == 0 {
		blackout(n, "")
		n.restartExited()
	}
	db.restart(db.primary())
}

func switchesOver(_ *nemesis, db *database) {
	db.primary().Stop()
	db.promote(db.primary().Copy(0))
}

// switchesOverBehind first keeps the participant's row locked, so that the watermark falls behind the commits.
func switchesOverBehind(n *nemesis, db *database) {
	db.rowLocked.Store(true)
	n.outlastRetention()
	switchesOver(n, db)
	db.rowLocked.Store(false)
}

func (n *nemesis) outlastRetention() {
	time.Sleep(2*n.profile.retention + n.duration()) // paces the faults, in virtual time
}

// standby returns a copy of the primary that lacks a random number of writes. A database gets about ten a second.
func (n *nemesis) standby(db *database) *appdb.Server {
	limit := []int{4, 16, 16, 64, 256}[n.random.IntN(5)]
	return db.primary().Copy(n.random.IntN(limit))
}

func failsOver(n *nemesis, name string) bool {
	db := n.databases[name]
	db.primary().Stop()
	db.promote(n.standby(db))
	return true
}

func failsOverLate(n *nemesis, name string) bool {
	n.databases[name].primary().Stop()
	n.outlastRetention()
	return failsOver(n, name)
}

// failsOverToStale promotes a standby whose replication had stopped within a commit that the cluster has forgotten
// since. It still holds that submitted branch, which must not be rolled back (F6). Chance alone rarely gives that.
func failsOverToStale(n *nemesis, name string) bool {
	db := n.databases[name]
	standby := db.primary().CopyBeforeCommit()
	if standby == nil {
		return false
	}

	n.outlastRetention()
	db.primary().Stop()
	db.promote(standby)
	return true
}

// leavesPrimaryRunning moves only the address. Some applications, and the open connections of the agents, stay behind.
func leavesPrimaryRunning(n *nemesis, name string) bool {
	db := n.databases[name]
	db.promote(n.standby(db))
	return true
}

// failsBack returns to the former primary, which lacks all that was written since.
func failsBack(n *nemesis, name string) bool {
	db := n.databases[name]
	former := db.formerPrimary()
	if former == nil {
		return false
	}

	if !isRunning(former) {
		db.restart(former)
	}
	if n.random.IntN(2) == 0 {
		db.primary().Stop()
	}
	db.promote(former)
	return true
}

// anyFailover changes the primary in one of the ways that take no time.
func anyFailover(n *nemesis, name string) bool {
	return []func(*nemesis, string) bool{failsOver, leavesPrimaryRunning, failsBack}[n.random.IntN(3)](n, name)
}

// awaitCheck makes a failover, and returns shortly after the cluster has begun an epoch for it.
func (n *nemesis) awaitCheck(name string) bool {
	db := n.databases[name]
	began := anyFailover(n, name) && poll(admissionTimeout, func() bool { return db.record().Instance == instanceOf(db.primary()) })
	time.Sleep(upTo(n.random, 2*n.profile.participantDisk)) // paces the faults, in virtual time
	return began
}

// flaps changes the primary several times: during a check, or while its result waits for the operator, or just after.
func flaps(n *nemesis, name string) (seen bool) {
	for range 2 + n.random.IntN(3) {
		if seen = n.awaitCheck(name) || seen; n.random.IntN(3) > 0 {
			n.wait()
		}
	}
	return seen
}

func disturbsCheck(n *nemesis, name string) bool {
	if !n.awaitCheck(name) {
		return false
	}

	switch leader := n.leader(); {
	case n.random.IntN(4) == 0:
		return killed(n, n.pick(n.databases[name].agents))
	case leader == "":
		return false
	default:
		return []func(*nemesis, string) bool{killed, losesPower, paused, isolated(true, true)}[n.random.IntN(4)](n, leader)
	}
}

// failsOverDuringFault changes the primary while a fault holds transactions up, or keeps a process from learning of it.
func failsOverDuringFault(n *nemesis, name string) bool {
	// The other fault has its own random source, because it runs concurrently.
	other := &nemesis{simulation: n.simulation, load: n.load, random: n.newRandom()}
	seen := make(chan bool)
	go func() { seen <- otherFault(other, name) }()

	time.Sleep(upTo(n.random, time.Second)) // paces the faults, in virtual time
	leavesPrimaryRunning(n, name)           // an agent that starts meanwhile must find a running server
	return <-seen
}

// agentSleeps pauses an agent until the cluster has forgotten the commits from the time of a failover. It wakes up with
// its connections to the former primary, where their branches may still be prepared.
func agentSleeps(n *nemesis, name string) bool {
	db := n.databases[name]
	if !db.awaitInUse() {
		return false
	}

	host := n.pick(db.agents)
	former := db.primary()
	former.SetBusy(true) // so that it collects such branches
	n.wait()
	n.net.Freeze(host)
	leavesPrimaryRunning(n, name)
	db.awaitInUse()
	former.SetBusy(false)
	n.outlastRetention()

	// At first it can ask the leader, but gets no fence.
	defer n.net.Redirect(host, n.participantHosts[0])()
	n.net.Thaw(host)
	time.Sleep(2*time.Second + n.duration()) // paces the faults, in virtual time
	return true
}

func otherFault(n *nemesis, _ string) bool {
	f := faults[n.random.IntN(len(faults))]
	host := f.target(n)
	n.trace("##", "%s (%s)", f.name, host)
	return host != "" && f.inject(n, host)
}

// staysWithPrimary makes a change after which the agents' addresses do not justify another server (F3). It fails if the
// cluster turns to one. It reports whether it has made the change.
func (n *nemesis) staysWithPrimary(db *database, change func()) bool {
	// An agent whose calls are lost does not count, so the others might be right to outvote it.
	n.messages.set(0)
	defer n.messages.set(n.profile.callFaultRate)
	if !db.awaitInUse() {
		return false
	}
	n.mustPoll(admissionTimeout, "the leader reaches all agents of "+db.name, db.allAgentsAnswer)

	db.choosesNothing.Store(true)
	defer db.choosesNothing.Store(false)
	instance := instanceOf(db.primary())
	change()
	turned := func() bool { return !slices.Contains([]string{instance, ""}, db.record().Instance) }
	const patience = 8 * time.Second // if the primary is down for 10 s, the leader trusts one agent that used to reach it
	if poll(min(2*time.Second+n.duration(), patience), turned) {
		n.fail("the cluster has turned from %s to %s without an operator", instance, db.record().Instance)
	}
	return true
}

func (db *database) allAgentsAnswer() bool {
	list, _ := db.sim.client.ListParticipants(db.sim.within(time.Second))
	return slices.ContainsFunc(list, func(p *pb.ParticipantInfo) bool {
		hasProblem := func(e *pb.EndpointState) bool { return e.GetProblem() != "" }
		return p.GetName() == db.name && !slices.ContainsFunc(p.GetEndpointStates(), hasProblem)
	})
}

// splitsAgents leaves one agent with a former primary that can still commit. So the operator must choose.
func splitsAgents(n *nemesis, name string) bool {
	db := n.databases[name]
	former := db.primary()
	behind := n.pick(db.agents)
	defer db.redirect(behind)

	split := n.staysWithPrimary(db, func() {
		next := db.add(n.standby(db))
		if len(db.agents) == 1 {
			db.redirect(behind, former, next)
		} else {
			db.redirect(behind, former)
		}
		db.promote(next)
	})

	return split && db.awaitInUse()
}

// misleadsOneAgent gives one of several agents the address of a copy. The primary may be down meanwhile.
func misleadsOneAgent(n *nemesis, name string) bool {
	db := n.databases[name]
	misled := n.pick(db.agents)
	seen := n.staysWithPrimary(db, func() {
		db.redirect(misled, db.add(n.standby(db)))
		if n.random.IntN(2) == 0 {
			db.primary().Stop()
		}
	})

	if db.redirect(misled); !isRunning(db.primary()) {
		db.restart(db.primary())
	}
	return seen
}

func misleadsAllAgents(n *nemesis, name string) bool {
	db := n.databases[name]
	seen := n.staysWithPrimary(db, func() {
		dump := db.add(db.primary().Dump())
		for _, host := range db.agents {
			db.redirect(host, dump)
		}
	})

	for _, host := range db.agents {
		db.redirect(host)
	}
	return seen
}
