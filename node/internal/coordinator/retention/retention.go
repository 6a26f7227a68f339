package retention

import (
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/node/internal/coordinator/metrics"
	"github.com/concordat-tx/concordat/node/internal/coordinator/replicated"
	"github.com/concordat-tx/concordat/rpc"
)

// Config sets how long the id of a finished transaction is recognized (P8): for Age, unless Count + Outcomes
// is exceeded. Then the identity with the most outcomes loses its oldest.
type Config struct {
	Age time.Duration
	// The newest Count transactions keep their full record; the next Outcomes keep only their outcome.
	Count, Outcomes int
}

// Deps is what a Keeper needs.
type Deps struct {
	Config  Config
	State   *replicated.State
	Metrics *metrics.Leader
	Log     hclog.Logger
}

// Keeper enforces retention during one leadership. It is safe for concurrent use, except that calls of Forget must not
// overlap.
type Keeper struct {
	Deps
	mostIDs  atomic.Value // string: the identity with the most ids while Config.Outcomes is reached, or ""
	retained atomic.Int64 // see RetainedFor

	// Only Forget uses these.
	times  finishTimes
	warned bool
}

// New returns a Keeper.
func New(d Deps) *Keeper {
	k := &Keeper{Deps: d}
	if replicated.Read(d.State, (*fsm.Machine).OutcomeCount) < d.Config.Outcomes {
		k.retained.Store(int64(d.Config.Age))
	}
	return k
}

// Forget proposes commands that drop finished transactions (P8). It warns once if ids are dropped before
// Config.Age.
func (k *Keeper) Forget() {
	keep := k.Config
	for more := true; more && k.State.Ctx.Err() == nil; {
		now := k.State.Now()
		age := time.Duration(0)
		var c *fsmpb.Forget
		var largest string
		k.State.Replica.View(func(m *fsm.Machine) {
			c, more = m.NextForget(k.times.upTo(now, m.LastFinish(), keep.Age), keep.Count, keep.Outcomes)
			age = k.times.age(now, m.ForgottenFinish())
			largest = m.LargestSubmitter()
			if m.OutcomeCount() < keep.Outcomes {
				k.mostIDs.Store("")
				k.retained.Store(int64(min(keep.Age, age)))
			} else {
				k.mostIDs.Store(largest)
				k.retained.Store(int64(min(keep.Age, age, now))) // an earlier leader may have dropped young ids too
			}
		})
		short := keep.Age - min(keep.Age, age)
		k.Metrics.IDsShort.Set(short.Seconds())
		if short > 0 && !k.warned {
			k.warned = true
			k.Log.Warn("too many finished transactions: the ids of the identity with the most are recognized for a shorter time than --retention, and a Submit retried after that time runs again; raise --retention-outcomes",
				"identity", largest, "retention", keep.Age, "recognized_for", age, "retention_outcomes", keep.Outcomes)
		}
		if c == nil {
			return
		}
		if _, err := k.State.Replica.Propose(k.State.Ctx, &fsmpb.Command{Kind: &fsmpb.Command_Forget{Forget: c}}); err != nil {
			return // the next tick retries
		}
	}
}

// RetainedFor returns an age up to which the state has the outcome of every finished transaction.
func (k *Keeper) RetainedFor() time.Duration { return time.Duration(k.retained.Load()) }

// CheckShareOfIDs rejects a new id if retention is at its limit and the submitter already has the most ids. The id
// would be forgotten early, so a late retry would run the transaction again. Requests with a since value are exempt,
// because their late retries fail with EXPIRED.
func (k *Keeper) CheckShareOfIDs(submitter string, hasSince bool) *rpc.Error {
	if hasSince || k.mostIDs.Load() != submitter {
		return nil
	}
	e := rpc.Errorf(rpc.ReasonOverloaded, "the cluster remembers %d ids (--retention-outcomes), and %s has the most; "+
		"send the field since, or try again when its older ids have passed --retention", k.Config.Outcomes, submitter)
	e.RetryAfter = time.Second
	return e
}
