package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/internal/receipt"
	"github.com/concordat-tx/concordat/participant/agent"
	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
	"github.com/concordat-tx/concordat/rpc/auth"
	"github.com/concordat-tx/concordat/rpc/client"
	"github.com/concordat-tx/concordat/rpc/pb"
	"github.com/concordat-tx/concordat/test/support/appdb"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

const (
	// runInterval is the maximum time between the starts of two runs. They overlap.
	runInterval = 600 * time.Millisecond
	// maxRunTimeout is short, so that agents often ask for a refusal while the caller submits.
	maxRunTimeout = 2 * time.Second
)

// interactive returns p with callers of interactive transactions in place of its clients. The retention is short, so
// that a caller can hang for longer.
func (p profile) interactive() profile {
	p.databases = []string{"d1", "d2"}
	p.clients = 0
	p.retention = p.retention/12 + 2*time.Second
	p.faultInterval /= 4 // a virtual minute costs more, so the runs are shorter
	return p
}

// run is one run of an interactive transaction, whose caller follows "Ending a run" in docs/design/libraries/caller.md.
type run struct {
	*caller
	random  *rand.Rand
	req     *pb.SubmitRequest
	timeout time.Duration

	started, submitted time.Time  // when it had its since, and when it sent its first Submit
	unlisted           []string   // receipts that the caller never got; guarded by load.mu
	told               pb.Outcome // what the caller reports; unspecified if that is unknown, or if it has died; guarded by load.mu
	toldAt             time.Time  // guarded by load.mu
	end                string     // for the statistics

	servers map[string]*appdb.Server // where the branch of each of its receipts was prepared
}

func (r *run) String() string { return r.req.GetId() + ":" + r.req.GetRun() }

func (r *run) receipts() []string { return slices.Concat(r.req.GetReceipts(), r.req.GetOwnReceipts()) }

// chance returns true once in n calls.
func (r *run) chance(n int) bool { return r.random.IntN(n) == 0 }

// pause lets a random time below d pass.
func (r *run) pause(d time.Duration) { time.Sleep(upTo(r.random, d)) } // paces the caller, in virtual time

// caller holds the connections that all runs share.
type caller struct {
	*load
	client *client.Client
	nodes  []*rpc.Conn
}

// startRuns starts runs until ctx is done.
func (l *load) startRuns(ctx context.Context) {
	const host = "c0"
	c := &caller{load: l, client: l.sim.newClient(host)}
	random := l.sim.newRandom()
	options := append((&process{sim: l.sim, host: host}).dialOptions(), rpc.WithCredentials(l.sim.issue(auth.Operator.Named(host))))
	for _, address := range l.sim.addresses() {
		c.nodes = append(c.nodes, must(rpc.Dial(address, options...)))
	}
	context.AfterFunc(l.sim.ctx, func() {
		_ = c.client.Close()
		for _, conn := range c.nodes {
			_ = conn.Close()
		}
	})
	for n := 1; sleep(ctx, upTo(random, runInterval)) == nil; n++ {
		r := &run{caller: c, random: l.sim.newRandom(), timeout: 50*time.Millisecond + upTo(random, maxRunTimeout), servers: map[string]*appdb.Server{}}
		r.req = &pb.SubmitRequest{Id: new(fmt.Sprint("i-", n)), Run: fmt.Sprintf("run%05d", n), Wait: pb.Wait_COMPLETED}
		if r.chance(3) { // neighbours may choose the same id
			r.req.Id = new(fmt.Sprint("chosen-", n/4))
			r.req.ChosenId = true
		}
		l.all.Go(func() {
			l.mu.Lock()
			l.runs = append(l.runs, r)
			l.next++
			l.open++
			l.mu.Unlock()
			r.end = r.execute()
			l.sim.trace(host, "%s: %s, reports %v", r, r.end, r.told)
			l.mu.Lock()
			defer l.mu.Unlock()
			l.open--
		})
	}
}

// execute does the work of the run and ends it. It returns how it ended.
func (r *run) execute() string {
	status, err := r.client.Status(r.sim.within(time.Second), "")
	if err != nil || status.GetLeader() == "" { // without a leader, no new run starts (L8)
		return "no leader"
	}
	r.req.Since = new(status.GetIndex())
	r.started = time.Now()
	switch worked := r.work(); {
	case !worked, r.chance(10):
		r.settleOwn(pb.Outcome_ABORT) // it has sent no Submit (A3)
		if r.release() == pb.Outcome_COMMIT {
			r.sim.fail("%s was never submitted, and its Release says COMMIT", r)
		}
		return "function failed"
	case r.chance(12):
		return "died before the Submit"
	case r.chance(8): // until its branches are refused, or even until the refusal is forgotten
		r.pause(r.timeout + 3*r.sim.profile.retention)
	}
	return r.submit()
}

// work prepares the branches of the caller and its services, and chooses payloads. It reports whether there is a receipt.
func (r *run) work() bool {
	for range 1 + r.random.IntN(3) {
		r.pause(60 * time.Millisecond)
		db := r.sim.databases[r.sim.profile.databases[r.random.IntN(len(r.sim.profile.databases))]].applicationServer(r.random)
		receipt, err := db.PrepareBranch(r.req.GetId(), r.req.GetRun(), r.timeout)
		if err != nil {
			return false
		}

		switch r.servers[receipt] = db; {
		case r.chance(10): // the response is lost, and the caller goes on without it
			r.lose(receipt)
		case r.chance(2):
			r.req.OwnReceipts = append(r.req.OwnReceipts, receipt)
		default:
			r.req.Receipts = append(r.req.Receipts, receipt)
		}
		if delay := upTo(r.random, time.Second); r.chance(8) { // a proxy repeats the call, perhaps after the run has ended
			r.all.Go(func() {
				_ = sleep(r.sim.ctx, delay)
				if receipt, err := db.PrepareBranch(r.req.GetId(), r.req.GetRun(), r.timeout); err == nil {
					r.lose(receipt)
				}
			})
		}
	}
	for _, host := range r.sim.participantHosts {
		if r.chance(5) { // the shared key causes conflicts and restarts
			ops := fmt.Sprintf(`{"op":"add","key":%q,"delta":1},{"op":"add","key":"shared","delta":1}`, r.req.GetRun())
			if r.chance(6) {
				ops += `,{"op":"check","key":"never","exists":true}`
			}
			r.req.Branches = append(r.req.Branches, cluster.Branch(host, ops))
		}
	}
	for _, name := range r.sim.profile.databases {
		hasReceipt := slices.ContainsFunc(r.receipts(), func(receipt string) bool { return participantOf(receipt) == name })
		if r.sim.profile.failovers && !hasReceipt && r.chance(2) {
			r.req.Branches = append(r.req.Branches, &pb.Branch{Participant: name, Payload: []byte(r.req.GetRun())})
		}
	}
	return len(r.receipts()) > 0
}

func (r *run) lose(receipt string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.unlisted = append(r.unlisted, receipt)
}

// submit sends the Submit and acts on its result.
func (r *run) submit() string {
	r.mu.Lock()
	r.submitted = time.Now()
	r.mu.Unlock()

	copied := r.chance(8)
	if delay := upTo(r.random, 500*time.Millisecond); copied { // by a proxy, which drops the response
		r.all.Go(func() {
			_ = sleep(r.sim.ctx, delay)
			_, _ = r.client.Submit(r.sim.within(time.Second), r.req)
		})
	}
	deadline := 5 * time.Second
	if r.chance(5) { // the Release races with the Begin and the decision
		deadline = 1 + upTo(r.random, 60*time.Millisecond)
	}
	resp, err := r.client.Submit(r.sim.within(deadline), r.req)
	if r.chance(10) {
		return "died after the Submit"
	}
	if err == nil {
		r.checkResponse(resp)
		r.settleOwn(resp.GetOutcome())
		return resp.GetOutcome().String()
	}
	reason := rpc.ReasonOf(err)
	if reason == rpc.ReasonRunRefused {
		r.settleOwn(pb.Outcome_ABORT)
		return string(reason)
	}
	if outcome := r.release(); outcome != pb.Outcome_OUTCOME_UNSPECIFIED {
		r.settleOwn(outcome)
		return "Release said " + outcome.String()
	}
	if errors.As(err, new(*rpc.UnknownOutcome)) || copied {
		return "unknown"
	}
	r.tell(pb.Outcome_ABORT) // every try was rejected; the agents roll back
	return "rejected"
}

func (r *run) tell(outcome pb.Outcome) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.told = outcome
	r.toldAt = time.Now()
}

// awaitsCommit reports whether the branch of a receipt is prepared on the server that the cluster uses. With failovers,
// the caller cannot know which one that is.
func (r *run) awaitsCommit(receipt string) bool {
	return !r.sim.profile.failovers && r.servers[receipt].State(receipt) == appdb.Prepared
}

// checkResponse fails unless the response has waited for the branches of the services (A5).
func (r *run) checkResponse(resp *pb.TransactionResponse) {
	for _, receipt := range r.req.GetReceipts() {
		if resp.GetOutcome() == pb.Outcome_COMMIT && len(resp.GetPending()) == 0 && r.awaitsCommit(receipt) {
			r.sim.fail("%s: nothing is pending, but %s is prepared", r, receipt)
		}
	}
}

// settleOwn records what the caller reports, and settles its own branches before, while or after their agents do.
func (r *run) settleOwn(outcome pb.Outcome) {
	r.tell(outcome)
	r.pause(150 * time.Millisecond)
	finished := false
	r.sim.viewLeader(func(m *fsm.Machine) {
		rec, _ := m.Run(r.req.GetId(), r.req.GetRun())
		finished = rec != nil && rec.State == fsm.Committed
	})
	for _, receipt := range r.req.GetOwnReceipts() {
		if finished && r.awaitsCommit(receipt) {
			r.sim.fail("%s is finished, but %s is prepared", r, receipt)
		}
		r.servers[receipt].Settle(receipt, outcome == pb.Outcome_COMMIT)
	}
}

// release tries the Release at each node for one second in all, and returns the outcome if that is certain.
func (r *run) release() pb.Outcome {
	ctx := r.sim.within(time.Second)
	req := &pb.ReleaseRequest{Id: r.req.GetId(), Run: r.req.GetRun(), Since: r.req.Since, Receipts: r.receipts()}
	for _, i := range r.random.Perm(len(r.nodes)) {
		if resp, err := pb.NewCoordinatorClient(r.nodes[i]).Release(ctx, req); err == nil {
			return resp.GetOutcome()
		}
	}
	return pb.Outcome_OUTCOME_UNSPECIFIED
}

// awaitDatabases waits until the primaries have no prepared branch and no marker, except those of the given generation
// and those that are left to an operator: after an incomplete check (F6).
func (sim *simulation) awaitDatabases(except uint32) {
	for _, host := range sim.profile.databases {
		db := appdb.Connect(sim.databases[host].primary())
		uncheckedBelow := sim.databases[host].uncheckedBelow.Load()
		sim.mustPoll(maxRunTimeout+quiescenceTimeout, "no branch is prepared at "+host, func() bool {
			mustEnd := func(b receipt.Branch) bool { return b.Generation != except && b.Epoch >= uncheckedBelow }
			submittedMustEnd := func(b resource.PreparedBranch) bool {
				unchecked := uncheckedBelow > 0 && !sim.databases[host].record().UncheckedAttempt.Less(b.Attempt)
				return sim.remembers(b) || b.Attempt.Generation != except && !unchecked
			}
			return !slices.ContainsFunc(must(db.PreparedApplications(sim.ctx)), mustEnd) && !slices.ContainsFunc(must(db.Held(sim.ctx)), submittedMustEnd)
		})
		const idlePass = 30 * time.Second                                                    // between two passes over the markers of an idle database
		sim.mustPoll(idlePass+quiescenceTimeout, "no marker is left at "+host, func() bool { // a false alarm of a split would keep one
			markers, _ := db.Markers(sim.ctx, "", 1<<20)
			return !slices.ContainsFunc(markers, func(m agent.Marker) bool { return m.Generation != except })
		})
	}
}

// remembers reports whether the leader has a record of a submitted branch, or there is no leader.
func (sim *simulation) remembers(b resource.PreparedBranch) bool {
	forgotten := false
	sim.viewLeader(func(m *fsm.Machine) { forgotten = m.Txn(b.ID) == nil || b.Attempt.Less(m.Txn(b.ID).Priority()) })
	return !forgotten
}

// states returns the listed branches and the payloads of r by their state. A branch that is on several servers of a
// database may have several.
func (r *run) states() map[appdb.State][]string {
	states := map[appdb.State][]string{}
	for _, db := range r.sim.databases {
		for _, b := range db.branchesOf(r) {
			for _, server := range db.allServers() {
				if state := b.on(server).State; !slices.Contains(states[state], b.name) {
					states[state] = append(states[state], b.name)
				}
			}
		}
	}
	for _, b := range r.req.GetBranches() {
		host := b.GetParticipant()
		state := appdb.RolledBack
		if r.sim.databases[host] != nil {
			continue
		}
		s := r.sim.processes[host].store.Load()
		read := must(s.kv.Read(context.Background(), &pb.ReadRequest{Keys: []string{r.req.GetRun()}, Stale: true}))
		switch value := string(read.GetItems()[0].GetValueJson()); {
		case value == "1":
			state = appdb.Committed
		case value != "":
			r.sim.fail("%s was executed %s times at %s", r, value, host)
		case slices.ContainsFunc(r.sim.held(s), func(b resource.PreparedBranch) bool { return b.ID == r.req.GetId() }):
			state = appdb.Prepared
		}
		states[state] = append(states[state], host)
	}
	return states
}

// auditRuns checks that each run is all or nothing, and that its caller was told the truth. A branch that is still
// prepared, as after a restore, can go either way.
func (l *load) auditRuns() {
	sim := l.sim
	winners := map[string]*run{}
	for _, r := range l.runs {
		states := r.states()
		committed, rolledBack := states[appdb.Committed], states[appdb.RolledBack]
		switch {
		case len(committed) > 0 && len(rolledBack) > 0:
			sim.fail("%s (%s) is committed at %v and rolled back at %v", r, r.end, committed, rolledBack)
		case r.told == pb.Outcome_COMMIT && len(rolledBack) > 0:
			sim.fail("%s (%s) was reported as committed and is rolled back", r, r.end)
		case (r.told == pb.Outcome_ABORT || r.submitted.IsZero()) && len(committed) > 0:
			sim.fail("%s (%s) has failed, and is committed", r, r.end)
		}
		for _, receipt := range r.unlisted {
			isCommitted := func(s *appdb.Server) bool { return s.State(receipt) == appdb.Committed }
			if slices.ContainsFunc(sim.databases[participantOf(receipt)].allServers(), isCommitted) {
				sim.fail("%s is committed, but the caller never got its receipt", receipt)
			}
		}
		if sim.profile.failovers && len(committed) > 0 {
			r.checkNothingWaits()
		}
		if len(committed) > 0 { // an id may commit again only in a run that starts after the first is forgotten (P10)
			if w := winners[r.req.GetId()]; w != nil && r.started.Before(w.submitted) && w.started.Before(r.submitted) {
				sim.fail("%s and %s are both committed", w, r)
			}
			winners[r.req.GetId()] = r
		}
	}
}

// checkNothingWaits fails if a primary still holds a branch of a commit, although all its checks were complete (F4).
func (r *run) checkNothingWaits() {
	for _, db := range r.sim.databases {
		for _, b := range db.branchesOf(r) {
			if b.on(db.primary()).State == appdb.Prepared && db.uncheckedBelow.Load() == 0 {
				r.sim.fail("%s is committed, and %s stays prepared on the primary", r, b.name)
			}
		}
	}
}

// auditHeuristics fails if a branch is reported as settled against its decision, or as lost.
func (sim *simulation) auditHeuristics() {
	list, err := sim.client.List(sim.within(30*time.Second), &pb.ListRequest{Heuristic: true})
	if sim.check(err); len(list.GetTransactions()) > 0 {
		sim.fail("a heuristic is reported although nobody caused one: %v", list.GetTransactions()[0])
	}
}
