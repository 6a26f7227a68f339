package suite

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"

	"github.com/concordat-tx/concordat/participant/resource"
	"github.com/concordat-tx/concordat/rpc"
)

var harnessChecks = []Check{
	{"crash/around every write", "P5", 0,
		"a request interrupted by a crash must take effect completely or not at all", crashAroundWrites},
	{"schedule/random", "P6", 0,
		"requests can be delayed, duplicated, reordered and interleaved with crashes", randomSchedules},
}

// crashAroundWrites crashes the resource manager before and after each durable write of a request, then checks
// that a retry gives the correct result.
func crashAroundWrites(t *checkRun) {
	if t.cfg.Harness.CrashAtWrite == nil {
		t.skip("the harness has no CrashAtWrite")
	}
	const maxWrites = 4 // per request; more than a resource manager should need
	// a1 and a2 are attempts of one id; a1' is a1 with another payload.
	for _, c := range []struct{ before, verb, branch, after string }{
		{"", "prepare", "a2", "commit a2"},
		{"prepare a1", "prepare", "a2", "commit a2"},                 // takes over
		{"prepare a1'", "prepare", "a2", "rollback a1', prepare a2"}, // digest mismatch
		{"prepare a1", "commit", "a1", ""},
		{"prepare a1", "rollback", "a1", ""},
		{"", "rollback", "a1", "prepare a1"}, // leaves a tombstone
	} {
		for _, when := range []string{"before", "after"} {
			crashed := true
			for n := 1; n <= maxWrites && crashed; n++ {
				run := t.newRun(t.ctx)
				run.play(c.before)
				b := run.byName(c.branch)
				if crashed = run.crashIn(c.verb, b, n, when); crashed {
					run.checkAtomic(c.verb, b, n == 1 && when == "before")
				} else if n == 1 {
					run.fail(c.verb+" of "+b.String(), "a crash", "a response")
				}
				run.send(c.verb, b)
				run.crash() // the acknowledged state must be durable
				run.play(c.after)
				run.finish()
			}
		}
	}
}

// crashIn sends a request, crashes the resource manager "before" or "after" the nth write and restarts it. It returns
// false if the request made fewer than n writes.
func (t *checkRun) crashIn(verb string, b branch, n int, when string) bool {
	t.messages = append(t.messages, fmt.Sprintf("%s %s, with a crash %s durable write %d", verb, b, when, n))
	t.mayBePrepared(b)
	t.cfg.Harness.CrashAtWrite(n, when == "after")
	var err error
	if verb == "prepare" {
		err = t.vote(b).err
	} else {
		err = t.ack(t.fence(), b, verb == "commit").err
	}
	t.cfg.Harness.CrashAtWrite(0, when == "after")
	if err != nil {
		t.crash()
	}
	return err != nil
}

// checkAtomic checks the state after an interrupted request. If unwritten is set, no write completed.
func (t *checkRun) checkAtomic(verb string, b branch, unwritten bool) {
	if unwritten {
		t.compareHeld(b.ID)
	}
	if verb != "commit" {
		return
	}
	if !slices.Contains(t.held(b.ID), b.Ref) {
		t.checkEffect(b.key, 1)
	} else if !t.cfg.Harness.Outside {
		t.checkEffect(b.key, 0)
	}
}

// schedule is a random sequence of requests and crashes over two ids, two payloads and a few attempts.
type schedule struct {
	*checkRun
	random   *rand.Rand
	attempts []rpc.Attempt
	ids      [2]string
	sent     []branch // branches used so far
}

const (
	defaultSchedules = 100
	scheduleAttempts = 8
	scheduleSteps    = 24
)

// randomSchedules runs short schedules first, so that a failure is easy to read.
func randomSchedules(t *checkRun) {
	n := cmp.Or(t.cfg.Harness.Schedules, defaultSchedules)
	seed := t.cfg.Harness.Seed
	for i := range n {
		r := &schedule{checkRun: t.newRun(t.ctx), random: rand.New(rand.NewPCG(seed, uint64(i))), ids: [2]string{t.unique("s"), t.unique("s")}}
		r.messages = append(r.messages, fmt.Sprintf("(to repeat this, set Seed: %d, Schedules: %d in the Harness)", seed, n))
		for range scheduleAttempts {
			r.attempts = append(r.attempts, t.nextAttempt())
		}
		steps := 1 + i*i*scheduleSteps/(n*n) // grows quadratically up to scheduleSteps
		for range steps {
			r.step()
			r.checkEffects()
		}
		r.finish()
	}
}

func (r *schedule) step() {
	switch verb := pick(r.random, "prepare", "prepare", "prepare", "commit", "commit", "rollback", "forget", "crash"); verb {
	case "crash":
		r.play("crash")
	case "forget":
		r.forget()
	default:
		b := r.pickBranch()
		if r.cfg.Harness.CrashAtWrite != nil && r.random.IntN(3) == 0 {
			r.crashIn(verb, b, 1, pick(r.random, "before", "after"))
		}
		r.send(verb, b)
	}
}

func pick[T any](random *rand.Rand, list ...T) T { return list[random.IntN(len(list))] }

// pickBranch prefers recently used branches, because most bugs need several requests for one branch.
func (r *schedule) pickBranch() branch {
	if n := len(r.sent); n > 0 && r.random.IntN(4) > 0 {
		return r.sent[n-1-min(n-1, pick(r.random, 0, 0, 1, 2, 3, 5, 8))]
	}
	id := pick(r.random, r.ids[:]...)
	b := r.withID(id, id+pick(r.random, "-x", "-x", "-x", "-y")).at(pick(r.random, r.attempts...))
	r.sent = append(r.sent, b)
	return b
}

// forget raises the floor and waits until the participant has forgotten the finished branches below it.
func (r *schedule) forget() {
	floor := pick(r.random, r.attempts...)
	var refs []resource.Ref
	for _, m := range r.models {
		refs = append(append(refs, m.Committed...), m.Refused...)
	}
	below := func(ref resource.Ref) bool { return ref.Attempt.Less(floor) && slices.Contains(refs, ref) }
	// If there is nothing to forget, the participant need not raise the floor.
	if floor.Less(r.highestFloor()) || !slices.ContainsFunc(refs, below) {
		return
	}
	r.messages = append(r.messages, "forget finished branches below "+floor.String())
	r.cluster.finish(floor, refs...)
	if !r.await(func() bool { return !slices.ContainsFunc(r.finished(), below) }) {
		r.fail("finished branches below the floor "+floor.String(), "none of them in the journal", "%v", r.finished())
	}
	r.cluster.finish(floor) // a late Rollback leaves a new tombstone, which stays
	r.raiseFloor(floor)
	for _, m := range r.models {
		m.Forget(floor, refs)
	}
}
