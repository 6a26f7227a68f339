package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/concordat-tx/concordat/cluster/datadir"
	"github.com/concordat-tx/concordat/cluster/internal/latency"
	"github.com/concordat-tx/concordat/cluster/internal/transport"
)

// This file collects the symptoms of an impaired node, and giveway.go acts on those of the leader (ADR 0086).

// thresholds are the time limits described in ADR 0086. All are multiples of the configured heartbeat timeout.
type thresholds struct {
	slow      time.Duration // an operation that takes no longer is never a symptom
	sustained time.Duration // how long a symptom must last
	memory    time.Duration // how long a slow operation is remembered

	checkEvery       time.Duration // the interval and the timeout of health checks, and of calls to the leader's API
	followerAPIEvery time.Duration // the interval of calls to a follower's API
	maxComparePause  time.Duration // between comparisons in which the leader was not the slow node

	standAside             time.Duration // how long a node that has given way does not campaign
	minBackoff, maxBackoff time.Duration // see health.backsOff

	reportSlowAfter   time.Duration // how long writes or commits must be slow until Impairments reports them
	reportOutageAfter time.Duration // the same for a peer that does not answer, which may only be restarting
	reportHandover    time.Duration // how long Impairments reports that this node has given way
}

func newThresholds(heartbeat time.Duration) thresholds {
	return thresholds{
		slow:              heartbeat / 4,
		sustained:         2 * heartbeat,
		memory:            10 * heartbeat,
		checkEvery:        heartbeat,
		followerAPIEvery:  5 * heartbeat,
		maxComparePause:   8 * heartbeat,
		standAside:        4 * heartbeat,
		minBackoff:        10 * heartbeat,
		maxBackoff:        320 * heartbeat,
		reportSlowAfter:   5 * heartbeat,
		reportOutageAfter: 30 * heartbeat,
		reportHandover:    60 * heartbeat,
	}
}

// health is what a node knows about its own health and, while it leads, about that of its followers.
type health struct {
	thresholds
	commits       *latency.Tracker // from the proposal of an entry until its commit
	verifications *latency.Tracker // the rounds of VerifyLeader
	writes        *latency.Tracker // of log entries
	selfTests     chan chan error  // requests to runSelfTests

	mu            sync.Mutex                 // guards the fields below, and is never held during I/O
	leaderAPI     outage                     // of the leader's API, as this follower sees it
	leaderAPITerm uint64                     // the term of that leader
	followers     map[string]*followerHealth // the other voters by member id, while this node leads
	handover      handover                   // the last one of this process
}

func newHealth(heartbeat time.Duration) *health {
	limits := newThresholds(heartbeat)
	tracker := func() *latency.Tracker { return &latency.Tracker{Floor: limits.slow, Memory: limits.memory} }
	return &health{
		thresholds: limits, commits: tracker(), verifications: tracker(), writes: tracker(),
		selfTests: make(chan chan error), followers: map[string]*followerHealth{},
	}
}

// followerHealth is what the leader's health checks have shown about one voter.
type followerHealth struct {
	term              uint64
	checking          bool
	checkDue, apiDue  time.Time
	checks, api       outage
	leaderUnreachable time.Duration // see transport.Health
	backsOff          bool
}

// outage is a series of consecutive failed calls. The zero value means that the last call has succeeded.
type outage struct {
	began  time.Time
	lasted time.Duration // until the last failure
}

// record adds a call that began at start, and has just returned err.
func (o *outage) record(start time.Time, err error) {
	if err == nil {
		*o = outage{}
		return
	}
	o.began = cmp.Or(o.began, start)
	o.lasted = time.Since(o.began)
}

// stuckFor returns how long the entry in flight, or the running round of VerifyLeader, has been waiting.
func (h *health) stuckFor() time.Duration {
	return max(h.commits.Read().Running, h.verifications.Read().Running)
}

// countFollowers returns the number of other voters that match.
func (h *health) countFollowers(match func(*followerHealth) bool) (n int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, f := range h.followers {
		if match(f) {
			n++
		}
	}
	return n
}

// WatchHealth makes this node check the health of its peers, and give way if it is an impaired leader, until the replica
// stops. Call it once, before Close. reach must return an error if the API of another node does not answer before ctx ends.
func (r *Replica) WatchHealth(reach func(ctx context.Context, node string) error) {
	r.reachAPI = func(memberID string) error {
		ctx, cancel := context.WithTimeout(r.alive, r.health.checkEvery)
		defer cancel()
		node, _ := datadir.ParseMemberID(memberID)
		return reach(ctx, node)
	}
	r.tasks.Go(r.runSelfTests)
	r.tasks.Go(r.watchLeaderAPI)
	r.tasks.Go(r.watchOwnLeadership)
}

// selfTest exercises what every commit needs on this node: Raft's main loop, and a sync of the log. It adds no entry.
func (r *Replica) selfTest(timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(r.alive, timeout)
	defer cancel()

	result := make(chan error, 1)
	select {
	case r.health.selfTests <- result:
	case <-ctx.Done():
		return ctx.Err()
	}
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// runSelfTests runs one self-test at a time, so that they do not pile up on a node that is stuck.
func (r *Replica) runSelfTests() {
	consume(r.alive, r.health.selfTests, func(result chan error) {
		err := r.trans.PingRaft()
		if err == nil {
			err = r.store.TestWrite()
		}
		result <- err
	})
}

// watchLeaderAPI calls the API of the leader that this node follows.
func (r *Replica) watchLeaderAPI() {
	h := r.health
	for start := time.Now(); r.sleep(h.checkEvery - time.Since(start)); {
		start = time.Now()
		followed, ok := r.followedLeader()
		var err error
		if ok {
			err = r.reachAPI(followed.leader)
		}

		h.mu.Lock()
		if h.leaderAPITerm != followed.term {
			h.leaderAPITerm = followed.term
			h.leaderAPI = outage{}
		}
		h.leaderAPI.record(start, err)
		h.mu.Unlock()
	}
}

// answerHealthCheck returns this follower's reply to the leader of term.
func (r *Replica) answerHealthCheck(term uint64, selfTest bool) (transport.Health, error) {
	h := r.health
	if selfTest {
		if err := r.selfTest(transportTimeout); err != nil {
			return transport.Health{}, err
		}
		if !r.reachesMajorityWithoutLeader() {
			return transport.Health{}, errors.New("the node cannot reach enough voters to win an election")
		}
	}

	reply := transport.Health{LastIndex: r.raft.Load().LastIndex(), SlowWrite: h.writes.Read().LastSlow, BacksOff: h.backsOff()}
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.leaderAPITerm == term {
		reply.LeaderUnreachable = h.leaderAPI.lasted
	}
	return reply, nil
}

// reachesMajorityWithoutLeader reports whether this follower and the other followers that it can connect to form a
// majority of the voters.
func (r *Replica) reachesMajorityWithoutLeader() bool {
	leader := r.leader()
	followers := slices.DeleteFunc(r.voters(), func(m Member) bool { return m.memberID() == leader })
	reached := make(chan bool, len(followers))
	for _, m := range followers {
		go func() { reached <- m.ID == r.cfg.NodeID || r.trans.CanConnect(m.memberID(), r.health.checkEvery) }()
	}

	missing := quorumWith(followers)
	for range followers {
		if <-reached {
			missing--
		}
		if missing == 0 {
			return true
		}
	}
	return false
}

// checkFollowers starts the health checks that are due, and forgets the nodes that are not among followers.
func (r *Replica) checkFollowers(term uint64, followers []Member) {
	h := r.health
	h.mu.Lock()
	defer h.mu.Unlock()
	maps.DeleteFunc(h.followers, func(id string, f *followerHealth) bool { return f.term != term || !contains(followers, id) })

	now := time.Now()
	for _, m := range followers {
		id := m.memberID()
		f := h.followers[id]
		if f == nil { // a new leader has more urgent work
			f = &followerHealth{term: term, checkDue: now.Add(h.checkEvery), apiDue: now.Add(h.followerAPIEvery)}
			h.followers[id] = f
		}
		if due := !now.Before(f.checkDue) || f.leaderUnreachable > 0; due && !f.checking {
			f.checking = true
			f.checkDue = now.Add(h.checkEvery)
			withAPI := !now.Before(f.apiDue)
			r.tasks.Go(func() { r.checkFollower(id, f, withAPI) })
		}
	}
}

func (r *Replica) checkFollower(id string, f *followerHealth, withAPI bool) {
	h := r.health
	start := time.Now()
	reply, err := r.trans.CheckHealth(id, f.term, false)
	if time.Since(start) > h.slow {
		reply.LeaderUnreachable = 0 // a slow link or an overloaded node would explain that, and a handover cures neither
	}
	var apiErr error
	if withAPI && err == nil {
		apiErr = r.reachAPI(id)
	}

	h.mu.Lock()
	defer h.mu.Unlock()
	f.checking = false
	f.checks.record(start, err)
	f.leaderUnreachable = reply.LeaderUnreachable
	f.backsOff = reply.BacksOff
	f.api.record(start, apiErr)
	if withAPI && apiErr == nil {
		f.apiDue = start.Add(h.followerAPIEvery)
	}
}

// Impairments describes what impairs this node. Each text names it.
func (r *Replica) Impairments() (list []string) {
	h := r.health
	self := r.cfg.NodeID
	add := func(format string, args ...any) { list = append(list, fmt.Sprintf(format, args...)) }

	if writes := h.writes.Read(); writes.SlowFor >= h.reportSlowAfter {
		add("the disk of %s is slow: a log write has taken %s", self, writes.LastSlow.Round(time.Millisecond))
	}
	if stuck := h.stuckFor(); stuck >= h.sustained {
		add("the log of the leader %s has been stuck for %s", self, stuck.Round(time.Second))
	} else if commits := h.commits.Read(); commits.SlowFor >= h.reportSlowAfter && r.leading.Load() != nil {
		add("the commits of the leader %s are slow: an entry has taken %s", self, commits.LastSlow.Round(time.Millisecond))
	}

	h.mu.Lock()
	defer h.mu.Unlock()
	if time.Since(h.handover.at) < h.reportHandover {
		add("%s has given way as leader, because %s", self, h.handover.reason)
	}
	return list
}

// ImpairedFollowers describes what impairs the other voters while this node leads. Each text names its node.
func (r *Replica) ImpairedFollowers() (list []string) {
	h := r.health
	self := r.cfg.NodeID
	add := func(format string, args ...any) { list = append(list, fmt.Sprintf(format, args...)) }

	voters := r.voters()
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, m := range voters {
		switch f := h.followers[m.memberID()]; {
		case f == nil:
		case f.checks.lasted >= h.reportOutageAfter:
			add("%s does not answer the leader %s: it is down, stuck or unreachable", m.ID, self)
		case f.api.lasted >= h.reportOutageAfter:
			add("the leader %s cannot reach the API of %s", self, m.ID)
		case f.leaderUnreachable >= h.reportOutageAfter:
			add("%s cannot reach the API of the leader %s", m.ID, self)
		}
	}
	return list
}
