package coordinator

import (
	"math"
	"time"

	"github.com/concordat-tx/concordat/fsm"
	"github.com/concordat-tx/concordat/fsm/fsmpb"
	"github.com/concordat-tx/concordat/rpc/retry"
)

// housekeepEvery is how often the leader evaluates its alerts and forgets finished transactions.
const housekeepEvery = time.Second

// housekeep runs the periodic tasks until the leadership ends.
func (l *Leadership) housekeep() {
	l.wg.Go(func() { l.Notify(l.ctx, l.alerts.List) })
	r, warned := finishTimes{}, false
	var waited time.Duration
	for retry.Sleep(l.ctx, housekeepEvery) == nil {
		l.alerts.Replace(l.evaluateAlerts())
		l.forget(&r, &warned)
		l.forgetLostIDs(&waited)
	}
}

// forget proposes commands that drop finished transactions (P8). It warns once if ids are dropped before
// Retention.Age.
func (l *Leadership) forget(r *finishTimes, warned *bool) {
	keep := l.Config.Retention
	for more := true; more && l.ctx.Err() == nil; {
		now, age := l.now(), time.Duration(0)
		var c *fsmpb.Forget
		var largest string
		l.Replica.View(func(m *fsm.Machine) {
			c, more = m.NextForget(r.upTo(now, m.LastFinish(), keep.Age), keep.Count, keep.Outcomes)
			age, largest = r.age(now, m.ForgottenFinish()), m.LargestSubmitter()
			if m.OutcomeCount() < keep.Outcomes {
				l.mostIDs.Store("")
				l.retained.Store(int64(min(keep.Age, age)))
			} else {
				l.mostIDs.Store(largest)
				l.retained.Store(int64(min(keep.Age, age, now))) // an earlier leader may have dropped young ids too
			}
		})
		short := keep.Age - min(keep.Age, age)
		l.metrics.idsShort.Set(short.Seconds())
		if short > 0 && !*warned {
			*warned = true
			l.Log.Warn("too many finished transactions: the ids of the identity with the most are recognized for a shorter time than --retention, and a Submit retried after that time runs again; raise --retention-outcomes",
				"identity", largest, "retention", keep.Age, "recognized_for", age, "retention_outcomes", keep.Outcomes)
		}
		if c == nil {
			return
		}
		if _, err := l.Replica.Propose(l.ctx, &fsmpb.Command{Kind: &fsmpb.Command_Forget{Forget: c}}); err != nil {
			return // the next tick retries
		}
	}
}

// retainedFor returns an age up to which the state has the outcome of every finished transaction.
func (l *Leadership) retainedFor() time.Duration { return time.Duration(l.retained.Load()) }

// finishTimes maps ages to log indexes by sampling the index of the newest Finish over time.
type finishTimes struct {
	samples []finishSample // ascending
}

type finishSample struct {
	at    time.Duration
	index uint64
}

// upTo adds a sample and returns the highest Finish index that is at least age old. It drops the samples before that.
func (r *finishTimes) upTo(now time.Duration, newest uint64, age time.Duration) (index uint64) {
	if n := len(r.samples); n == 0 || r.samples[n-1].index < newest {
		r.samples = append(r.samples, finishSample{now, newest})
	}
	for rest := r.samples; len(rest) > 0 && now-rest[0].at >= age; rest = rest[1:] {
		r.samples, index = rest, rest[0].index
	}
	return index
}

// age returns the age of the Finish at index, or the maximum duration if it is no newer than the first sample.
func (r *finishTimes) age(now time.Duration, index uint64) time.Duration {
	for i := len(r.samples) - 1; i > 0; i-- {
		if r.samples[i-1].index < index {
			return now - r.samples[i].at
		}
	}
	return math.MaxInt64
}
