package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	concordat "github.com/concordat-tx/concordat/sdk/go"
)

// A closed loop cannot overload a system, because its clients wait for each response. This experiment uses an open
// loop. Its rate is a multiple of the system's capacity, which is its throughput in a closed loop just before.
//
// A backlog takes time to build up, so each figure comes from one long measurement instead of several short rounds.

const (
	capacityRate    = "capacity per second"
	shareOfCapacity = "share of the capacity committed"
	untilRecovered  = "s until recovered"
	unknownOutcomes = "unknown outcomes"

	normalLoad = 0.5    // times the capacity
	openEnded  = 30_000 // callers, which is enough for every transaction to start when it is due

	// A system has recovered once this share of the new transactions commits within this time.
	recoveredShare, promptCommit = 0.8, 2 * time.Second
)

// overloaded is a cluster with two services, each of which has a bounded pool.
type overloaded struct {
	*cluster
	db      *server
	pools   [2]*sql.DB
	calls   [2]step
	unknown atomic.Int64
}

func (b *bench) startOverloaded(ctx context.Context, db *server) *overloaded {
	c, dsns := b.newTestbed("overload").startLedgers(ctx, db)
	o := &overloaded{cluster: c, db: db, pools: b.openPools(db, dsns)}
	for i, pool := range o.pools {
		pool.SetMaxOpenConns(usualCallers)
		wrapped := concordat.WrapDB(pool)
		o.calls[i] = b.serve(func(ctx context.Context, account uint64) error { return db.update(ctx, wrapped, i, account) })
	}
	return o
}

// overload measures transfers through two services, during a long spike and after a lost quorum. It fails unless the
// system recovers from each within a minute.
func overload(ctx context.Context, b *bench) {
	o := b.startOverloaded(ctx, b.postgresWithSlots(recommendedSlots))
	o.measureIncidents(ctx, o.transfers("one caller", 1))
	o.measureIncidents(ctx, o.transfers("twenty callers", 20))
}

// transfers returns a system that spreads transfers over several clients, as over the replicas of an application.
func (o *overloaded) transfers(name string, replicas int) *system {
	var clients []*concordat.Client
	for range replicas {
		clients = append(clients, o.library())
	}

	var started atomic.Uint64 // shared by concurrent loads, so that they too use the accounts in turn
	s := o.system(name, o.db.processes)
	s.do = func(ctx context.Context, _ int, _ uint64) error {
		account := started.Add(1) % accounts
		_, err := clients[rand.N(replicas)].Transaction(ctx, func(ctx context.Context) error {
			return inOrder(func(i int) error { return o.calls[i](ctx, account) })
		}, withRetries)
		if errors.Is(err, concordat.ErrUnknownOutcome) {
			o.unknown.Add(1)
		}
		return err
	}
	return s
}

func (o *overloaded) measureIncidents(ctx context.Context, s *system) {
	o.measureSpike(ctx, s, 120*o.bed.Duration)

	outage := 40 * o.bed.Duration
	o.measureRecovery(ctx, s, fmt.Sprintf("no quorum for %g s", outage.Seconds()), func(float64) []*load {
		first, second := o.Nodes[o.leader], o.Nodes[(o.leader+1)%nodes]
		check(errors.Join(first.Kill(), second.Kill()))
		sleep(ctx, outage)
		check(errors.Join(first.Start(), second.Start()))
		return nil
	})
	transferred(ctx, o.pools)
}

// measureSpike raises the load to twice the capacity for some time.
func (o *overloaded) measureSpike(ctx context.Context, s *system, length time.Duration) {
	o.measureRecovery(ctx, s, fmt.Sprintf("twice the capacity for %g s", length.Seconds()), func(capacity float64) []*load {
		spike, cancel := context.WithTimeout(ctx, length)
		defer cancel()
		extra := startLoad(spike, s, openEnded, (2-normalLoad)*capacity)
		<-spike.Done()
		return []*load{extra}
	})
}

// measureRecovery runs the normal load during an incident, and until the system has recovered from it. The incident
// returns any loads that it has added.
func (o *overloaded) measureRecovery(ctx context.Context, s *system, condition string, incident func(capacity float64) []*load) {
	b := o.bed
	capacity := b.capacityOf(ctx, s)
	normal := startLoad(ctx, s, openEnded, normalLoad*capacity)
	defer normal.stop()
	sleep(ctx, 2*b.Duration)

	began := time.Now()
	loads := append(incident(capacity), normal)
	ended := time.Now()
	recovery := b.awaitRecovery(ctx, normal, normalLoad*capacity)

	var committed float64
	var slowest time.Duration
	for _, l := range loads {
		l.stop()
		committed += l.rateBetween(began, ended)
		slowest = max(slowest, l.longestCall())
	}
	s.drain(ctx)

	b.add(s.name, condition, capacityRate, capacity)
	b.add(s.name, condition, shareOfCapacity, committed/capacity)
	b.add(s.name, condition, untilRecovered, recovery.Seconds())
	b.add(s.name, condition, longest, milliseconds(slowest))
	b.add(s.name, condition, unknownOutcomes, float64(o.unknown.Swap(0)))
	logf("%s, %s: %.0f of %.0f/s, recovered after %s; the first error was %v", s.name, condition, committed, capacity, recovery, normal.err)
}

// capacityOf returns the throughput of a system in a closed loop.
func (b *bench) capacityOf(ctx context.Context, s *system) float64 {
	b.warmUp(ctx, s, sessions, 4*b.Duration)
	b.measure(ctx, s, clients(sessions), sessions, 10*b.Duration)
	rates := b.results.valuesOf(b.Tree, s.name, clients(sessions), perSecond)
	return rates[len(rates)-1]
}

// awaitRecovery returns the time from now until the first of three consecutive seconds whose transactions commit
// promptly. It fails after a minute.
func (b *bench) awaitRecovery(ctx context.Context, l *load, rate float64) (recovery time.Duration) {
	now := time.Since(l.began)
	for second := time.Duration(0); second < recovery+3*time.Second; second += time.Second {
		from, to := now+second, now+second+time.Second
		sleep(ctx, to+promptCommit-time.Since(l.began))
		check(ctx.Err())
		prompt := l.count(func(a answer) bool { return from <= a.due && a.due < to && a.ended-a.due <= promptCommit })
		if prompt < recoveredShare*rate {
			recovery = second + time.Second
		}
		if recovery > time.Minute {
			check(errors.New("the system has not recovered within a minute"))
		}
	}
	return recovery
}

// rateBetween returns how many operations succeeded per second in an interval.
func (l *load) rateBetween(from, to time.Time) float64 {
	ended := l.count(func(a answer) bool { return from.Sub(l.began) <= a.ended && a.ended < to.Sub(l.began) })
	return ended / to.Sub(from).Seconds()
}

func (l *load) count(matches func(answer) bool) (n float64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, a := range l.answers {
		if matches(a) {
			n++
		}
	}
	return n
}
