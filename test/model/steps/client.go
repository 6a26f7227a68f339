package steps

import (
	"strconv"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/node/twophase"
	"github.com/concordat-tx/concordat/rpc/pb"
)

// client runs transactions sequentially like the Go client: it picks an id and a since index, and retries with
// the same id at any node until it gets an outcome.
type client struct {
	sim  *simulator
	name string

	job     int    // sequence number of the current transaction
	began   uint64 // oracle.leaderIndex when the transaction began
	working bool
	crashed bool // crashed, so it does not retry
	fresh   bool // no other transaction uses the id
	aborts  bool // it wants to abort
	abortAt time.Duration
	tries   int
	submit  *pb.SubmitRequest
	content fsm.Digest
	digests []fsm.Digest
	node    *node
}

// idSource generates fresh ids and keeps a pool of reused ids, which usually repeat their content.
type idSource struct {
	fresh int
	pool  [poolIDs]pooled
}

type pooled struct {
	id   string
	last []*pb.Branch
}

func (sim *simulator) newClients() {
	for i := range sim.ids.pool {
		sim.ids.pool[i].id = "pool-" + strconv.Itoa(i)
	}
	for i := range clientCount {
		c := &client{sim: sim, name: "c" + strconv.Itoa(i+1)}
		sim.clients = append(sim.clients, c)
		c.rest()
	}
}

// rest schedules the next transaction after a random pause.
func (c *client) rest() {
	c.working = false
	c.sim.after(c.sim.between(0, c.sim.odds.rest), "client", c.name, "", func() {
		if !c.sim.healing {
			c.begin()
		}
	})
}

// begin submits a new random transaction.
func (c *client) begin() {
	sim := c.sim
	c.job++
	c.began, c.working, c.crashed, c.aborts, c.tries, c.node = sim.oracle.leaderIndex, true, false, false, 0, nil
	req := &pb.SubmitRequest{Timeout: durationpb.New(sim.odds.timeout)}
	if sim.odds.shortTimeouts && sim.rng.IntN(2) == 0 {
		req.Timeout = durationpb.New(300 * time.Millisecond)
	}
	c.fresh = sim.rng.IntN(10_000) >= sim.odds.reuse
	switch {
	case c.fresh:
		req.Branches, req.Id = sim.branches(), proto.String(sim.newFreshID())
	default:
		slot := &sim.ids.pool[sim.rng.IntN(poolIDs)]
		if slot.last == nil || sim.rng.IntN(8) == 0 {
			slot.last = sim.branches()
		}
		req.Id, req.Branches = &slot.id, slot.last
		sim.counts["ids reused"]++
	}
	if c.fresh || sim.rng.IntN(10_000) >= sim.odds.withoutSince {
		since := sim.anyIndex()
		req.Since = &since
	}
	c.submit = req
	if c.fresh {
		sim.oracle.fresh[req.GetId()] = &freshID{}
	}
	c.content, c.digests = twophase.ContentDigest(req.GetBranches())
	if sim.chance(sim.odds.abort) {
		sim.counts["client aborts"]++
		c.abortAt = sim.now + sim.between(0, 50*time.Millisecond)
		c.aborts = true
	}
	c.call()
}

func (sim *simulator) newFreshID() string {
	sim.ids.fresh++
	return "t" + strconv.Itoa(sim.ids.fresh)
}

// anyIndex returns the applied index of a random node, or 0 if that node is down.
func (sim *simulator) anyIndex() uint64 {
	if n := sim.nodes[sim.rng.IntN(nodeCount)]; n.up {
		return n.machine.Index()
	}
	return 0
}

// branches returns random work on a few keys at one to three participants.
func (sim *simulator) branches() []*pb.Branch {
	first, count := sim.rng.IntN(participantCount), 1+sim.rng.IntN(participantCount)
	var list []*pb.Branch
	for i := range count {
		payload := []byte{0}
		switch {
		case sim.rng.IntN(10_000) < sim.odds.no:
			payload[0] = votesNo
		case sim.rng.IntN(10_000) < sim.odds.readOnly:
			payload[0] = readOnly
		}
		key := sim.rng.IntN(sim.odds.keys)
		for range 1 + sim.rng.IntN(2) {
			if sim.cfg.Profile == Calm { // distinct keys avoid conflicts
				sim.ids.fresh++
				key = sim.ids.fresh % len(keyNames)
			}
			payload = append(payload, byte(key>>8), byte(key), byte(min(sim.rng.IntN(4), 1)))
			key = min(key+1+sim.rng.IntN(3), len(keyNames)-1) // ascending, as the KV locks them
		}
		list = append(list, &pb.Branch{Participant: sim.participants[(first+i)%participantCount].name, Payload: payload})
	}
	return list
}

// call sends the request once.
func (c *client) call() {
	sim := c.sim
	if c.node == nil || !c.node.up || sim.rng.IntN(4) == 0 {
		c.node = sim.nodes[sim.rng.IntN(nodeCount)]
	}
	c.tries++
	r := &request{
		client: c, job: c.job, submit: c.submit, content: c.content, digests: c.digests, open: true,
		completed: sim.rng.IntN(4) == 0, abort: c.aborts && sim.now >= c.abortAt,
	}
	n, id := c.node, c.submit.GetId()
	wait := sim.between(300*time.Millisecond, 2*time.Second)
	if n.up && !sim.chance(sim.odds.lose) {
		sim.after(sim.network.delay(), "client call", n.name, id, func() {
			if n.up {
				n.serve(r)
			}
		})
	}
	if c.aborts && !r.abort {
		wait = min(wait, c.abortAt-sim.now+time.Microsecond)
	}
	if sim.chance(sim.odds.die) {
		sim.counts["clients died"]++
		c.crashed = true
		wait = 0
	}
	sim.after(wait, "client ends", c.name, id, func() {
		if r.open {
			r.open = false
			c.retry(r)
		}
	})
}

// retry repeats a call that returned no outcome, or gives up.
func (c *client) retry(r *request) {
	sim := c.sim
	if r.job != c.job || !c.working {
		return
	}
	if c.crashed || c.tries > 30 && !sim.healing {
		sim.tracef("gives up")
		c.rest()
		return
	}
	sim.after(sim.between(time.Millisecond, 30*time.Millisecond), "client", c.name, c.submit.GetId(), func() {
		if r.job == c.job && c.working {
			c.node = nil
			c.call()
		}
	})
}

// onResponse handles a response if the client is still waiting for it.
func (c *client) onResponse(r *request, rec *fsm.Txn, err failure, index uint64) {
	if r.onResult != nil && r.open && rec != nil {
		r.onResult(rec)
	}
	if !r.open || r.job != c.job || !c.working {
		return
	}
	r.open = false
	sim := c.sim
	switch {
	case err == errExpired, err == errReused, err == errRefused:
		sim.counts[string(err)]++
		sim.tracef("%s", err)
		c.rest()
	case err != "":
		sim.tracef("%s", err)
		c.retry(r)
	default:
		sim.tracef("received %s for %s at index %d", rec.State, rec.Attempt, index)
		sim.oracle.onClientResult(c, rec)
		c.rest()
	}
}
