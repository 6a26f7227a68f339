//go:build linux && soak

package chaos

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/test/chaos/load"
	"github.com/concordat-tx/concordat/test/support/cluster"
)

const (
	// recoveryTimeout bounds the time from the end of a fault until transactions commit.
	recoveryTimeout = 10 * time.Second
	freshCommits    = 20 // commits that show recovery
	// effectTimeout is how long a fault may be extended while it has had no effect.
	effectTimeout = 10 * time.Second
	// maxRepeats is how often a kind is repeated at the end of a run while none of its faults was effective.
	maxRepeats = 3
)

// fault is one injected fault.
type fault struct {
	kind
	targets []string
	target  string     // the name of the only target, or all names
	random  *rand.Rand // for the choices of inject
	at      int64      // start time, from load.Now

	// inject sets heal, and either effect or observe.
	heal    func()        // ends the fault
	effect  string        // what the fault did; empty if it has had no effect
	observe func() string // returns the effect, or "" if there is none yet
}

// step is one fault or two concurrent faults.
type step struct {
	kinds  []kind
	pause  time.Duration // before the faults
	hold   time.Duration // how long the faults last at least
	random *rand.Rand
}

// newStep returns a step with a fault of kind k. Half of the time, it pairs a node fault with a participant
// fault from kinds. Faults at two nodes would stop all commits.
func newStep(random *rand.Rand, k kind, kinds []kind) step {
	st := step{
		kinds:  []kind{k},
		hold:   time.Duration(k.minMS+random.IntN(k.maxMS-k.minMS)) * time.Millisecond,
		pause:  time.Duration(random.IntN(600)) * time.Millisecond,
		random: rand.New(rand.NewPCG(random.Uint64(), 4)),
	}
	other := kinds[random.IntN(len(kinds))]
	if a, b := sides[k.on], sides[other.on]; random.IntN(2) == 0 && a != b && a != "" && b != "" {
		st.kinds = append(st.kinds, other)
	}
	return st
}

// run injects rounds of faults for duration. A round has every kind once, in an order that the seed determines.
// If duration is 0, there is one round, without pauses.
func (c *testbed) run(kinds []kind, duration time.Duration) {
	began := time.Now()
	random := rand.New(rand.NewPCG(c.seed, 3))
	over := func() bool { return c.T.Failed() || duration > 0 && time.Since(began) > duration }
	inject := func(k kind) {
		st := newStep(random, k, kinds)
		if duration == 0 {
			st.pause = 0
		}
		c.runStep(st)
	}
	must(c.T, c.awaitCommits(freshCommits, cluster.Patience))
	for round := 0; round == 0 || duration > 0 && !over(); round++ {
		for _, i := range random.Perm(len(kinds)) {
			if !over() {
				inject(kinds[i])
			}
		}
	}
	for repeat := 0; !c.T.Failed(); repeat++ {
		left := c.ineffective(kinds)
		if len(left) == 0 {
			return
		}
		for _, k := range left {
			if repeat < maxRepeats {
				inject(k)
			} else {
				c.problem("%s: no effect was seen, or no transaction was open", k.name)
			}
		}
	}
}

// ineffective returns the kinds of which no fault both had an effect and began while a transaction was open.
func (c *testbed) ineffective(kinds []kind) []kind {
	record := c.replay("*")
	return slices.DeleteFunc(slices.Clone(kinds), func(k kind) bool {
		return slices.ContainsFunc(c.faults, func(f *fault) bool { return f.name == k.name && f.effect != "" && record.AnyOpen(f.at) })
	})
}

// runStep injects the faults of a step, waits for their effects, heals them and waits for commits.
func (c *testbed) runStep(st step) {
	time.Sleep(st.pause)
	began := time.Now()
	var active []*fault
	for _, k := range st.kinds {
		f := &fault{kind: k, random: st.random, targets: c.choose(k.on, st.random)}
		f.target = strings.Join(f.targets, " ")
		f.at = load.Now()
		c.faults = append(c.faults, f)
		active = append(active, f)
		k.inject(c, f)
	}
	_ = c.poll(st.hold+effectTimeout, func(context.Context) (err error) { // run repeats a kind without an effect
		for _, f := range active {
			if f.effect == "" {
				f.effect = f.observe()
			}
			if f.effect == "" {
				err = errors.New("no effect")
			}
		}
		return err
	})
	time.Sleep(st.hold - time.Since(began))
	for _, f := range slices.Backward(active) {
		f.heal()
	}
	healed := time.Now()
	if err := c.awaitCommits(freshCommits, recoveryTimeout); err != nil {
		c.problem("after %s of %s: %v", active[0].name, active[0].target, err)
	}
	for _, f := range active {
		c.T.Logf("%6.1fs %-28s %-12s lasted %.1fs, recovery %.1fs  %s", float64(f.at-c.start)/1e9, f.name, f.target,
			healed.Sub(began).Seconds(), time.Since(healed).Seconds(), f.effect)
	}
}
