package steps

import (
	"strconv"
	"time"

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
	aborts  bool // it wants to abort
	abortAt time.Duration
	tries   int
	request request // the model for each try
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
	c.began, c.working, c.crashed, c.aborts, c.tries = sim.oracle.leaderIndex, true, false, false, 0
	req := &pb.SubmitRequest{Timeout: durationpb.New(sim.odds.timeout)}
	if sim.odds.shortTimeouts && sim.rng.IntN(2) == 0 {
		req.Timeout = durationpb.New(300 * time.Millisecond)
	}
	fresh := sim.rng.IntN(10_000) >= sim.odds.reuse // no other transaction uses the id
	if fresh {
		req.Branches = sim.branches()
		sim.freshIDs++
		req.Id = new("t" + strconv.Itoa(sim.freshIDs))
		sim.oracle.fresh[req.GetId()] = &freshID{}
	} else {
		i := sim.rng.IntN(poolIDs)
		if sim.pool[i] == nil || sim.rng.IntN(8) == 0 { // a reused id usually repeats its content
			sim.pool[i] = sim.branches()
		}
		req.Id, req.Branches = new("pool-"+strconv.Itoa(i)), sim.pool[i]
		sim.counts["ids reused"]++
	}
	if fresh || sim.rng.IntN(10_000) >= sim.odds.withoutSince {
		req.Since = new(uint64(0))
		if n := sim.anyNode(); n.up {
			*req.Since = n.machine.Index()
		}
	}
	c.request = c.newRequest(req)
	if sim.chance(sim.odds.abort) {
		sim.counts["client aborts"]++
		c.abortAt = sim.now + sim.between(0, 50*time.Millisecond)
		c.aborts = true
	}
	c.call()
}

func (c *client) newRequest(submit *pb.SubmitRequest) request {
	r := request{client: c, job: c.job, submit: submit, open: true}
	r.content, r.digests = twophase.ContentDigest(submit.GetBranches())
	return r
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
				sim.freshIDs++
				key = sim.freshIDs % len(keyNames)
			}
			payload = append(payload, byte(key>>8), byte(key), byte(min(sim.rng.IntN(4), 1)))
			key = min(key+1+sim.rng.IntN(3), len(keyNames)-1) // ascending, as the KV locks them
		}
		list = append(list, &pb.Branch{Participant: sim.participants[(first+i)%participantCount].name, Payload: payload})
	}
	return list
}

// call sends the request once, to a random node. Client calls are lost at random but never partitioned.
func (c *client) call() {
	sim, r := c.sim, new(c.request)
	n, id := sim.anyNode(), r.submit.GetId()
	c.tries++
	r.completed, r.abort = sim.rng.IntN(4) == 0, c.aborts && sim.now >= c.abortAt
	wait := sim.between(300*time.Millisecond, 2*time.Second)
	if n.up && !sim.chance(sim.odds.lose) {
		sim.after(sim.delay(), "client call", n.name, id, func() {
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
	sim.after(sim.between(time.Millisecond, 30*time.Millisecond), "client", c.name, r.submit.GetId(), func() {
		if r.job == c.job && c.working {
			c.call()
		}
	})
}

// onResponse handles a response if the client is still waiting for it.
func (c *client) onResponse(r *request, rec *fsm.Txn, err failure) {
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
		sim.tracef("received %s for %s", rec.State, rec.Attempt)
		sim.oracle.onReported(rec.ID, rec.State.Commit())
		c.rest()
	}
}
