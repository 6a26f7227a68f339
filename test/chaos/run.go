//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/concordat-tx/concordat/test/chaos/load"
)

// Config describes a run.
type Config struct {
	// Binary is the program under test, Dir an existing empty folder.
	Binary, Dir string
	Seed        uint64
	Kinds       []kind
	// Duration is how long to inject faults. If zero, each kind is injected once.
	Duration time.Duration
	Log      func(format string, args ...any)
}

const (
	// recoveryTimeout bounds the time from the end of a fault until transactions commit.
	recoveryTimeout = 10 * time.Second
	freshCommits    = 20 // commits that show recovery
	// effectTimeout is how long a fault may be extended while it has had no effect.
	effectTimeout = 10 * time.Second
)

// Fault is one injected fault.
type Fault struct {
	Kind   string
	Target string
	// Effect describes the observed effect, or is empty if there was none.
	Effect  string
	Open    int // transactions open when it started
	Seconds float64

	kind    kind
	targets []string
	random  *rand.Rand
	at      int64 // start time, from load.Now
	// observe returns the effect, or "" if there is none yet. heal ends the fault.
	observe func(context.Context) (string, error)
	heal    func(context.Context) error
}

// setEffect is for faults whose effect is certain.
func (f *Fault) setEffect(effect string) {
	f.observe = func(context.Context) (string, error) { return effect, nil }
}

// run injects and heals faults, then checks the cluster. It returns an error only if the run itself failed;
// problems of the cluster go into r.
func (r *Report) run(ctx context.Context, c *testbed) error {
	before, err := c.measureResources(ctx)
	if err != nil {
		return err
	}
	if err := c.startClients(); err != nil {
		return err
	}
	plan := newSchedule(c.Seed, c.Kinds)
	for r.awaitCommits(ctx, c) {
		enough := time.Since(r.began) > c.Duration
		if enough && c.Duration > 0 && plan.extra == 0 {
			plan.deck = nil
		}
		if !plan.more(enough, r.seen) {
			break
		}
		if err := r.inject(ctx, c, plan.next()); err != nil {
			return err
		}
	}
	r.check(ctx, c, before)
	return ctx.Err()
}

// awaitCommits waits for new commits. On timeout it records a problem and returns false.
func (r *Report) awaitCommits(ctx context.Context, c *testbed) bool {
	began, fresh := time.Now(), 0
	_, _ = c.commits(r.journalsRead) // skip earlier commits
	err := poll(ctx, recoveryTimeout, func(context.Context) error {
		n, err := c.commits(r.journalsRead)
		if fresh += n; err == nil && fresh < freshCommits {
			err = fmt.Errorf("%d commits within %s", fresh, recoveryTimeout)
		}
		return err
	})
	if err != nil {
		r.problem("after %s: %v", r.last(), err)
		return false
	}
	r.Recovery = max(r.Recovery, time.Since(began).Seconds())
	return true
}

// inject injects the faults of a step, waits for their effects and heals them.
func (r *Report) inject(ctx context.Context, c *testbed, st step) (err error) {
	if sleep(ctx, st.pause) != nil {
		return nil // the run is over
	}
	began := time.Now()
	var active []*Fault
	for _, k := range st.kinds {
		f := &Fault{Kind: k.name, kind: k, random: st.random, at: load.Now()}
		r.Faults = append(r.Faults, f)
		if f.targets, err = c.choose(ctx, k.on, st.random); err == nil {
			f.Target = strings.Join(f.targets, " ")
			err = k.inject(ctx, c, f)
		}
		if err != nil {
			err = fmt.Errorf("%s of %s: %w", k.name, f.Target, err)
			break
		}
		active = append(active, f)
	}
	if err == nil {
		r.awaitEffects(ctx, active, began, st.hold)
	}
	for _, f := range slices.Backward(active) {
		if healErr := f.heal(ctx); healErr != nil {
			err = errors.Join(err, fmt.Errorf("heal %s of %s: %w", f.Kind, f.Target, healErr))
		}
		f.Seconds = time.Since(began).Seconds()
		c.Log("%6.1fs %-28s %-12s %.1fs  %s", time.Since(r.began).Seconds(), f.Kind, f.Target, f.Seconds, f.Effect)
	}
	return err
}

// awaitEffects waits for hold, and then up to effectTimeout until every fault has had an effect.
func (r *Report) awaitEffects(ctx context.Context, faults []*Fault, began time.Time, hold time.Duration) {
	for {
		unseen := false
		for _, f := range faults {
			if f.Effect != "" {
				continue
			}
			effect, err := f.observe(ctx)
			if err != nil {
				r.problem("%s of %s: %v", f.Kind, f.Target, err)
				return
			}
			f.Effect, unseen = effect, unseen || effect == ""
		}
		took := time.Since(began)
		if took > hold && !unseen || took > hold+effectTimeout || sleep(ctx, pollInterval) != nil {
			return
		}
	}
}
