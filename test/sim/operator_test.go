package sim

import (
	"context"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
)

// operator chooses the servers of one database, and accepts and acknowledges its losses. It is also the oracle of docs/design/failover.md: it
// compares what the public API says with what the servers hold and the callers were told, and reads no node's state.
type operator struct {
	*database
	load   *load
	random *rand.Rand
	seen   counts

	last         *pb.ListLostCommitsResponse
	epochs       []epochSeen
	completeIn   uint32               // the last epoch whose check has named losses, and was complete
	acceptAt     time.Time            // when it has hesitated enough; zero if it is not asked
	accepted     []acceptance         // also those whose response was lost
	acknowledged map[string]time.Time // by id
}

// epochSeen says that an epoch had begun at a time.
type epochSeen struct {
	epoch uint32
	at    time.Time
}

// acceptance is what the cluster had said about a server when the operator accepted it.
type acceptance struct {
	server *appdb.Server
	list   *pb.ListLostCommitsResponse
	at     time.Time
}

// maxHesitation is the longest time that the operator lets a loss wait. It exceeds the retention.
func (p profile) maxHesitation() time.Duration { return 2 * p.retention }

// startOperators starts an operator for each database, if they fail over. The caller calls end after the faults and the
// load have ended. That waits until the databases commit again, and leaves their lists empty.
func (sim *simulation) startOperators(l *load, seen counts) (end func()) {
	if !sim.profile.failovers {
		return func() {}
	}

	ctx, cancel := context.WithCancel(sim.ctx)
	var operators []*operator
	var working sync.WaitGroup
	for _, name := range sim.profile.databases {
		o := &operator{database: sim.databases[name], load: l, random: sim.newRandom(), seen: counts{}, acknowledged: map[string]time.Time{}}
		operators = append(operators, o)
		working.Go(func() { o.work(ctx) })
	}

	return func() {
		for _, o := range operators {
			o.awaitInUse()
		}
		cancel()
		working.Wait()

		for _, o := range operators {
			if !sim.failed() {
				o.finish()
			}
			for what, n := range o.seen {
				seen[what] += n
			}
		}
	}
}

func (o *operator) work(ctx context.Context) {
	for !o.sim.failed() && sleep(ctx, upTo(o.random, 500*time.Millisecond)) == nil {
		asksFor, ambiguous := o.readAlerts()
		list := o.look(false)

		switch d := list.GetDatabase(); {
		case list == nil:
		case ambiguous && d.GetInstance() != instanceOf(o.primary()) && !o.choosesNothing.Load():
			o.choosePrimary()
		case d.GetAdmitted():
			if o.acceptAt = (time.Time{}); d.GetLostCommits() > 0 && o.random.IntN(60) == 0 {
				o.acknowledge(list)
			}
		case d.GetInstance() != asksFor:
		case o.acceptAt.IsZero():
			if o.acceptAt = time.Now(); o.random.IntN(4) == 0 {
				o.acceptAt = o.acceptAt.Add(upTo(o.random, o.sim.profile.maxHesitation()))
			}
		case time.Now().After(o.acceptAt):
			o.accept(list)
		}
	}
}

// readAlerts returns the instance that the alert lost_commits advises to accept, or "", and whether the alert
// ambiguous_primary fires. The operator looks only if the database has a problem.
func (o *operator) readAlerts() (asksFor string, ambiguous bool) {
	if d := o.last.GetDatabase(); d.GetAdmitted() && d.GetInstance() == instanceOf(o.primary()) {
		return "", false
	}

	alerts, _ := o.sim.client.ListAlerts(o.sim.within(5 * time.Second)) // it waits for a silent agent
	for _, a := range alerts.GetAlerts() {
		_, rest, found := strings.Cut(a.GetAction(), "accept "+o.name+" --instance ")
		switch {
		case found && a.GetName() == "lost_commits":
			asksFor = strings.TrimSuffix(rest, " --accept-loss'")
		case found && a.GetName() == "ambiguous_primary":
			ambiguous = true
		}
	}
	return asksFor, ambiguous
}

// choosePrimary names no epoch, so it must not accept any loss.
func (o *operator) choosePrimary() {
	p, err := o.sim.client.AcceptInstance(o.sim.within(5*time.Second), &pb.AcceptInstanceRequest{Name: o.name, Instance: instanceOf(o.primary())})
	o.sim.trace(o.name, "the operator chooses the primary: %v, %v", p.GetDatabase(), err)
	if err == nil {
		o.seen["chosen: servers"]++
	}
}

func (o *operator) accept(list *pb.ListLostCommitsResponse) {
	d := list.GetDatabase()
	if o.acceptances.Add(1); d.GetCannotTell() {
		o.uncheckedBelow.Store(d.GetEpoch())
	}
	o.accepted = append(o.accepted, acceptance{o.serverOf(list), list, time.Now()})
	time.Sleep(upTo(o.random, 500*time.Millisecond)) // paces the operator, in virtual time: the list may be outdated by then

	p, err := o.sim.client.AcceptInstance(o.sim.within(5*time.Second), &pb.AcceptInstanceRequest{Name: o.name, Instance: d.GetInstance(), Epoch: d.GetEpoch()})
	o.sim.trace(o.name, "the operator accepts %v: %v, %v", d, p.GetDatabase(), err)
	if p.GetDatabase().GetAdmitted() {
		o.seen[map[bool]string{false: "accepted: named losses", true: "accepted: cannot tell"}[d.GetCannotTell()]]++
	}
}

func (o *operator) acknowledge(list *pb.ListLostCommitsResponse) {
	for _, c := range list.GetCommits() {
		o.acknowledged[c.GetId()] = time.Now()
	}

	_, err := o.sim.client.AcknowledgeLostCommits(o.sim.within(5*time.Second), &pb.AcknowledgeLostCommitsRequest{Name: o.name, Epoch: list.GetDatabase().GetEpoch()})
	o.sim.trace(o.name, "the operator acknowledges %v: %v", list.GetDatabase(), err)
	if err == nil {
		o.seen["acknowledged: lost commits"] += len(list.GetCommits())
	}
}

// finish audits once more, empties the list, and checks that a new transaction commits.
func (o *operator) finish() {
	var list *pb.ListLostCommitsResponse
	o.sim.mustPoll(quiescenceTimeout, "the list of "+o.name+" can be read", func() bool {
		list = o.look(true)
		return list != nil
	})
	o.seen["epochs"] = int(list.GetDatabase().GetEpoch())
	o.acknowledge(list)

	req := &pb.SubmitRequest{Wait: pb.Wait_COMPLETED, Branches: []*pb.Branch{{Participant: o.name, Payload: []byte("last")}}}
	if resp, err := o.sim.client.Submit(o.sim.within(admissionTimeout), req); resp.GetOutcome() != pb.Outcome_COMMIT {
		o.sim.fail("%s commits nothing after the faults: %v, %v", o.name, resp, err)
	}
}

func (o *operator) serverOf(list *pb.ListLostCommitsResponse) (s *appdb.Server) {
	o.withLock(func() { s = o.instances[list.GetDatabase().GetInstance()] })
	return s
}

// look returns the list of lost commits, or nil if the cluster does not answer. It audits a list that has changed.
func (o *operator) look(alwaysAudit bool) *pb.ListLostCommitsResponse {
	asked := time.Now()
	list, err := o.sim.client.ListLostCommits(o.sim.within(time.Second), o.name)
	if err != nil {
		return nil
	}
	if proto.Equal(list, o.last) && !alwaysAudit {
		return list
	}

	o.sim.trace(o.name, "the operator sees %v and the list %v", list.GetDatabase(), idsOf(list))
	o.epochs = append(o.epochs, epochSeen{list.GetDatabase().GetEpoch(), time.Now()})
	runs := o.submittedRuns()
	o.auditListed(list, runs)
	o.auditCannotTell(list)
	for _, r := range runs {
		// The list need not cover a commit that came after it.
		if !r.committedAt.IsZero() && r.committedAt.Before(asked) {
			o.auditCommit(list, r)
		}
	}
	o.last = list
	return list
}

func idsOf(list *pb.ListLostCommitsResponse) (ids []string) {
	for _, c := range list.GetCommits() {
		ids = append(ids, c.GetId())
	}
	return ids
}

// submittedRun is what is known about a run with branches in the operator's database.
type submittedRun struct {
	*run
	branches []branch
	aborted  bool
	// committedAt is a time by which it had certainly committed, or zero.
	committedAt time.Time
}

// missingOn returns the branches that a server has neither committed nor prepared.
func (r submittedRun) missingOn(s *appdb.Server) []branch {
	return slices.DeleteFunc(slices.Clone(r.branches), func(b branch) bool {
		state := b.on(s).State
		return state == appdb.Committed || state == appdb.Prepared
	})
}

// firstCommit returns when a server of db has first committed b, or zero.
func (db *database) firstCommit(b branch) (first time.Time) {
	for _, s := range db.allServers() {
		if found := b.on(s); found.State == appdb.Committed {
			first = earliest(first, found.Since)
		}
	}
	return first
}

// earliest returns the earlier of two times, of which either may be unknown and therefore zero.
func earliest(a, b time.Time) time.Time {
	if a.IsZero() || !b.IsZero() && b.Before(a) {
		return b
	}
	return a
}

func (o *operator) submittedRuns() (list []submittedRun) {
	o.load.mu.Lock()
	defer o.load.mu.Unlock()
	for _, r := range o.load.runs {
		if r.submitted.IsZero() {
			continue
		}

		known := submittedRun{run: r, branches: o.branchesOf(r), aborted: r.told == pb.Outcome_ABORT}
		if r.told == pb.Outcome_COMMIT {
			known.committedAt = r.toldAt
		}
		for _, db := range o.sim.databases {
			for _, b := range db.branchesOf(r) {
				known.committedAt = earliest(known.committedAt, db.firstCommit(b))
			}
		}
		if len(known.branches) > 0 {
			list = append(list, known)
		}
	}
	return list
}

// auditCommit fails if a commit has the receipt of a former primary (F2), or if the admitted instance lacks it and the
// cluster has not said so (F4).
func (o *operator) auditCommit(list *pb.ListLostCommitsResponse, r submittedRun) {
	for _, b := range r.branches {
		hadEnded := func(e epochSeen) bool { return b.epoch != 0 && b.epoch < e.epoch && e.at.Before(r.submitted) }
		if slices.ContainsFunc(o.epochs, hadEnded) {
			o.sim.fail("%s has committed with %s, although that epoch had ended before its Submit", r, b.name)
		}
	}

	id := r.req.GetId()
	if !list.GetDatabase().GetAdmitted() || slices.Contains(idsOf(list), id) || o.acknowledged[id].After(r.submitted) {
		return
	}
	for _, b := range r.missingOn(o.serverOf(list)) {
		if b.on(o.serverOf(list)).State == appdb.RolledBack {
			o.sim.fail("%s has committed, and %s has rolled back %s", r, list.GetDatabase().GetInstance(), b.name)
		}

		warned := func(a acceptance) bool {
			d := a.list.GetDatabase()
			committed := o.firstCommit(b)
			covered := committed.IsZero() || d.GetCannotTellSince() == nil || !committed.Before(d.GetCannotTellSince().AsTime())
			return d.GetCannotTell() && covered && a.at.After(r.submitted) && b.on(a.server).State == appdb.Absent
		}
		if !slices.ContainsFunc(o.accepted, warned) {
			o.sim.fail("silent loss: %s has committed, the admitted instance %s lacks %s, and the list does not say so", r, list.GetDatabase().GetInstance(), b.name)
		}
	}
}

// auditListed fails if the list names a commit that was not missing (F4), or if the database has continued after a loss
// that nobody has accepted (F6).
func (o *operator) auditListed(list *pb.ListLostCommitsResponse, runs []submittedRun) {
	for _, id := range idsOf(list) {
		missing := false
		accepted := o.acceptsLoss
		for _, r := range runs {
			if r.req.GetId() != id || r.aborted {
				continue
			}
			o.withLock(func() {
				for s, at := range o.turnedTo {
					missing = missing || at.After(r.submitted) && len(r.missingOn(s)) > 0
				}
			})
			accepted = accepted || slices.ContainsFunc(o.accepted, func(a acceptance) bool {
				return slices.Contains(idsOf(a.list), id) && len(r.missingOn(a.server)) > 0
			})
		}

		switch d := list.GetDatabase(); {
		case !missing:
			o.sim.fail("false loss: %s lists %s, which no server has lacked when the cluster turned to it", o.name, id)
		case !accepted && d.GetAdmitted():
			o.sim.fail("%s is admitted and lists %s, but the operator has accepted no server that lacks it", d.GetInstance(), id)
		case !accepted && !d.GetCannotTell():
			o.completeIn = d.GetEpoch()
		}
	}
}

// auditCannotTell fails if the cluster has forgotten commits that it had to keep (F1).
func (o *operator) auditCannotTell(list *pb.ListLostCommitsResponse) {
	d := list.GetDatabase()
	if !d.GetCannotTell() {
		return
	}

	watermark := o.serverOf(list).Row().Watermark
	if !slices.ContainsFunc(o.allServers(), func(s *appdb.Server) bool { return s.Row().Watermark > watermark }) {
		o.sim.fail("the cluster cannot tell what %s has lost, although that has the latest watermark", d.GetInstance())
	}
	if d.GetEpoch() == o.completeIn {
		o.sim.fail("the cluster has named the losses of %s, and now it cannot tell", d.GetInstance())
	}
}
